package authz

import "regexp"

var tokenSyntax = regexp.MustCompile("(" + TokenPrefix + "|" + LinkPrefix + `)\w+`)

// WithoutTokens removes the tokens that somebody has pasted in the place of a name.
func WithoutTokens(text string) string { return tokenSyntax.ReplaceAllString(text, "(secret)") }
