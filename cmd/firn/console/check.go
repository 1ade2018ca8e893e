package console

import (
	"net"
	"regexp"
	"strconv"
	"strings"

	"firn.io/firn/internal/block"
)

// MaxSocketPath is the longest path that the kernel accepts for a Unix socket, in bytes.
const MaxSocketPath = 107

// CheckAddress returns an error if flag does not accept addr. All flags accept HOST:PORT. --nbd and
// --gateway also accept unix:PATH, and --http accepts "", which means not to listen. For other
// flags "" is an error, because it would mean every address.
func CheckAddress(flag, addr string) error {
	path, unix := strings.CutPrefix(addr, "unix:")
	switch {
	case unix && flag != "--nbd" && flag != "--gateway":
	case unix && path == "":
		return block.Errorf(block.Invalid, "%s %s: write it as unix:PATH", flag, addr)
	case unix && len(path) > MaxSocketPath:
		return block.Errorf(block.Invalid,
			"%s %s: a socket's path has at most %d bytes, this one has %d: use a shorter one, such as unix:/run/firn.sock",
			flag, addr, MaxSocketPath, len(path))
	case unix, addr == "" && flag == "--http":
		return nil
	case addr == "":
		return block.Errorf(block.Invalid, "%s is empty: write it as HOST:PORT, or leave it out", flag)
	}
	if _, err := strconv.ParseUint(addr, 10, 16); err == nil {
		return block.Errorf(block.Invalid, "%s %s: write it as HOST:PORT, such as 127.0.0.1:%s", flag, addr, addr)
	}
	_, port, err := net.SplitHostPort(addr)
	if err != nil && flag == "--nbd" {
		return nil // without a port, NBD's default port is used
	}
	if err != nil {
		return block.Errorf(block.Invalid, "%s %s: write it as HOST:PORT", flag, addr)
	}
	if _, err := strconv.ParseUint(port, 10, 16); err != nil {
		return block.Errorf(block.Invalid, "%s %s: %q is not a port; use 1 to 65535", flag, addr, port)
	}
	return nil
}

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
