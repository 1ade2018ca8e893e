// Keys and certificates that a form sends as bytes.
import { size } from "../lib/format.js";

const maxKeyFile = 256 << 10;

export function smallFile(file) {
  if (!file.size || file.size > maxKeyFile) throw new Error(`${file.name} has ${size(file.size)}: choose another file`);
  return file;
}

export async function base64(file) {
  return file && btoa(Array.from(new Uint8Array(await file.arrayBuffer()), (b) => String.fromCharCode(b)).join(""));
}

export const authoritiesField = {
  name: "authorities", label: "Certificate authority", type: "file", parse: smallFile, more: true, blame: /\bPEM\b/,
  hint: "A PEM file. Empty: those of each gateway's machine.",
};
