// Keeps the page up to date. Only what has changed is replaced, so that the place in the page, a
// selection and a half-typed search stay.
(() => {
  const pause = 5000, patience = 10000;

  const selected = node => !getSelection().isCollapsed && getSelection().containsNode(node, true);

  // take makes an old node like a fresh one. Elements with an id are recognized by it.
  function take(old, fresh) {
    if (old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
    if (old.nodeType !== Node.ELEMENT_NODE) {
      if (old.data !== fresh.data && !selected(old)) old.data = fresh.data;
      return;
    }
    if (old.isEqualNode(fresh)) return;
    for (const a of [...old.attributes]) if (!fresh.hasAttribute(a.name)) old.removeAttribute(a.name);
    for (const a of fresh.attributes) if (old.getAttribute(a.name) !== a.value) old.setAttribute(a.name, a.value);
    const known = new Map([...old.children].filter(e => e.id).map(e => [e.id, e]));
    let at = old.firstChild;
    for (const f of [...fresh.childNodes]) {
      const same = known.get(f.id);
      if (same && same !== at) {
        old.insertBefore(same, at);
        at = same;
      }
      if (!at || !same && (f.id || at.id)) {
        old.insertBefore(f, at);
        continue;
      }
      const next = at.nextSibling;
      take(at, f);
      at = next;
    }
    while (at) {
      const next = at.nextSibling;
      at.remove();
      at = next;
    }
  }

  async function refresh() {
    try {
      const answer = await fetch(location.href, {cache: 'no-store', signal: AbortSignal.timeout(patience)});
      const fresh = new DOMParser().parseFromString(await answer.text(), 'text/html');
      const style = d => d.querySelector('style')?.textContent;
      if (!fresh.querySelector('main')) throw new Error('this is another page');
      if (style(fresh) !== style(document)) return location.reload(); // the gateway was upgraded
      document.title = fresh.title;
      take(document.querySelector('link[rel=icon]'), fresh.querySelector('link[rel=icon]'));
      for (const part of ['header', 'main', 'footer']) take(document.querySelector(part), fresh.querySelector(part));
      document.documentElement.classList.remove('stale');
    } catch {
      document.documentElement.classList.add('stale');
    }
    later();
  }

  let timer;
  function later() {
    clearTimeout(timer);
    if (!document.hidden) timer = setTimeout(refresh, pause);
  }
  document.addEventListener('visibilitychange', () => document.hidden ? clearTimeout(timer) : refresh());
  later();

  // A click selects a command by the style sheet alone. Here it is copied, too. The clipboard's own
  // interface exists only with HTTPS.
  function copy(event) {
    const command = event.target.closest?.('.copy');
    if (!command || event.type === 'keydown' && event.key !== 'Enter') return;
    getSelection().selectAllChildren(command);
    if (document.execCommand('copy')) {
      command.classList.add('copied');
      setTimeout(() => command.classList.remove('copied'), 1500);
    }
  }
  document.addEventListener('click', copy);
  document.addEventListener('keydown', copy);
})();
