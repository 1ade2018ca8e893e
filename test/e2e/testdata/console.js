// What a user can do in the console, for console_test.go. A method returns "" on success, or else what is in the way.
({
  dialog: () => [...document.querySelectorAll("dialog[open]")].at(-1),
  all(selector) {
    return [...(this.dialog() ?? document).querySelectorAll(selector)];
  },
  nameOf: (e) => (e.ariaLabel ?? (e.matches("input, select, textarea") ? e.labels[0] : e)?.textContent ?? "").trim(),
  field(label) {
    const fields = this.all("input, select, textarea");
    return fields.find((e) => this.nameOf(e) === label) ?? fields.find((e) => this.nameOf(e).startsWith(label));
  },
  visit(path) { // without a moment in which the old page could pass for the new one
    history.pushState(null, "", `#/${path}`);
    dispatchEvent(new HashChangeEvent("hashchange", { newURL: location.href }));
    return "";
  },
  loaded() {
    const main = document.querySelector("main[aria-busy=false]");
    return main?.dataset.path === location.hash.slice(2).split("?")[0] ? "" : "the page is loading";
  },
  signedOut: () => (document.querySelector("#app:empty ~ #signin") ? "" : "the page is still shown"),
  press(name) {
    const button = this.all("button, a, summary").find((e) => this.nameOf(e) === name && e.checkVisibility());
    if (!button || button.ariaDisabled === "true") return "no such button is enabled";
    window.pressed = { name, opens: button.ariaHasPopup === "dialog", over: this.dialog() };
    button.focus();
    button.click();
    return "";
  },
  opened() { // a button may ask the cluster first, and gives up if etcd is slow
    if (!window.pressed?.opens || this.dialog() !== pressed.over) return "";
    return this.press(pressed.name) || "its dialog does not open";
  },
  fill(label, text) {
    const field = this.field(label);
    if (!field || field.matches(":disabled")) return "no such field is enabled";
    field.closest("details")?.setAttribute("open", "");
    field.focus();
    if (field.type === "checkbox") {
      if (String(field.checked) !== text) field.click();
      return "";
    }
    const value = field.options ? [...field.options].find((o) => o.value === text || o.text === text)?.value : text;
    if (value == null) return "it has no such option";
    field.value = value;
    for (const type of ["input", "change"]) field.dispatchEvent(new Event(type, { bubbles: true }));
    return "";
  },
  hasForm() {
    return this.dialog()?.querySelector("[type=submit]") ? "" : "no dialog is open";
  },
  send() {
    window.sent = this.dialog();
    sent.querySelector("[type=submit]").click();
    return "";
  },
  answered: () => (sent.isConnected && (!sent.open || sent.querySelector("[aria-busy=true]")) ? "it is busy" : ""),
  faults: () => [...sent.querySelectorAll(".fault, .failure")].map((e) => e.textContent).join("\n"),
  faultAt(label) {
    const place = label ? this.field(label)?.parentNode.querySelector(".fault") : sent.querySelector(".failure");
    return place?.textContent ?? "";
  },
  commands() {
    return this.all(".command code").map((e) => e.textContent).join("\n");
  },
  sees: (text) => (document.body.innerText.includes(text) ? "" : "it is not there"),
  lacks: (text) => (document.querySelector("main").innerText.includes(text) ? "it is still there" : ""),
  enabled() {
    return this.all("[data-changes]:not([aria-disabled=true])").map(this.nameOf).join(", ");
  },
  flaws() {
    const tooWide = (e) => e.scrollWidth > e.clientWidth;
    const leak = /\bundefined\b|\bNaN\b|\[object /.exec(document.body.innerText);
    return [
      [document.documentElement, ...this.all(".body")].some(tooWide) && "it is wider than the window",
      document.body.querySelector("img, script, iframe, marquee") && "a text has become an element",
      leak && `it shows ${leak}`,
      ...this.all("a, button, input, select, textarea").map((e) => !this.nameOf(e) && `no label: ${e.outerHTML}`),
    ].filter(Boolean).join("; ");
  },
})
