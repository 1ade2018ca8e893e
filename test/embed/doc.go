// Package embed uses Firn's NBD packages from outside: it is a separate module that imports them
// like any other program. Its tests are the examples of docs/reference/nbd-library.md.
package embed
