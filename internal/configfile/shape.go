package configfile

import (
	"errors"
	"fmt"

	"gopkg.in/yaml.v3"
)

// Limits of a configuration file. Package yaml needs some hundred bytes of memory for each value, follows
// aliases without end, and compares each key of a map with all others.
const (
	maxConfigBytes = 1 << 20
	maxConfigDepth = 16
	maxConfigKeys  = 1000
)

// yamlExpansion checks a YAML document before it is decoded. It counts the bytes that the document has
// with all aliases written out.
type yamlExpansion struct{ bytes int }

func (s *yamlExpansion) check(n *yaml.Node, depth int) error {
	if s.bytes += 1 + len(n.Value); s.bytes > 2*maxConfigBytes {
		return errors.New("its aliases repeat too much: write the values out")
	}
	if depth > maxConfigDepth {
		return fmt.Errorf("the value in line %d contains itself, or is nested too deeply", n.Line)
	}
	if n.Kind == yaml.AliasNode {
		return s.check(n.Alias, depth+1)
	}
	if n.Kind == yaml.MappingNode {
		if err := checkRepeats(n); err != nil {
			return err
		}
	}
	for _, inner := range n.Content {
		if err := s.check(inner, depth+1); err != nil {
			return err
		}
	}
	return nil
}

// checkRepeats returns an error for the first key that a map repeats.
func checkRepeats(mapping *yaml.Node) error {
	lines := map[string]int{}
	for i := 0; i < len(mapping.Content); i += 2 {
		key := mapping.Content[i]
		if first, again := lines[key.Value]; again {
			return fmt.Errorf(
				"line %d: key %.80q already defined at line %d; a flag that may be repeated takes a list, such as `volume: [a=1G, b=2G]`",
				key.Line, key.Value, first)
		}
		if lines[key.Value] = key.Line; len(lines) > maxConfigKeys {
			return fmt.Errorf("it has more than %d keys, so it is probably the wrong file", maxConfigKeys)
		}
	}
	return nil
}
