package term

import (
	"regexp"
	"strings"
)

// humanTexts replaces error texts of the command line libraries with plainer ones.
var humanTexts = []struct {
	found *regexp.Regexp
	say   string
}{
	{regexp.MustCompile(`strconv\.Parse(?:Int|Uint): parsing ".*": value out of range`), "that number is out of range"},
	{regexp.MustCompile(`strconv\.Parse(?:Int|Uint): parsing ".*": invalid syntax`), "a whole number is needed"},
	{regexp.MustCompile(`strconv\.ParseBool: parsing ".*": invalid syntax`), "use true or false"},
	{regexp.MustCompile(`time: (?:invalid|missing unit in|unknown unit ".*" in) duration ".*"`),
		"write it as 30s, 5m (minutes) or 1h"},
	{regexp.MustCompile(`^unknown command (".*") for ".*"$`), "it takes no arguments, and has no command $1"},
	{regexp.MustCompile(`accepts (\d+) arg\(s\), received (\d+)`), "it takes $1 arguments, $2 were given"},
	{regexp.MustCompile(`requires at least (\d+) arg\(s\), only received (\d+)`),
		"it takes at least $1 arguments, $2 were given"},
	{regexp.MustCompile(`accepts between (\d+) and (\d+) arg\(s\), received (\d+)`),
		"it takes $1 to $2 arguments, $3 were given"},
	{regexp.MustCompile(`accepts at most (\d+) arg\(s\), received (\d+)`),
		"it takes at most $1 arguments, $2 were given"},
}

// Human returns the text of a command line error in plain words.
func Human(err error) string {
	text := err.Error()
	for _, h := range humanTexts {
		text = h.found.ReplaceAllString(text, h.say)
	}
	return strings.NewReplacer("takes 1 arguments", "takes 1 argument", "least 1 arguments", "least 1 argument",
		", 1 were given", ", 1 was given", ", 0 were given", ", none was given").Replace(text)
}
