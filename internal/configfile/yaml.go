// Package configfile parses settings as people write them, in YAML files and in env files.
package configfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"gopkg.in/yaml.v3"

	"firn.io/firn/internal/units"
)

// Parse reads a map from flag names to values. It keeps the values as they are written,
// because YAML's own types would turn the text 1.10 into 1.1, and 010 into 8.
func Parse(text []byte) (file map[string]yaml.Node, err error) {
	if len(text) > maxConfigBytes {
		return nil, fmt.Errorf("it is larger than %s, so it is probably the wrong file",
			units.FormatSize(maxConfigBytes))
	}
	documents := yaml.NewDecoder(bytes.NewReader(text))
	var shape, more yaml.Node
	if err := documents.Decode(&shape); errors.Is(err, io.EOF) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	if documents.Decode(&more) == nil {
		return nil, errors.New("it has several documents, separated by `---`, but only one is read: join them")
	}
	if root := shape.Content[0]; root.Kind == yaml.ScalarNode && root.Value == "" {
		return nil, nil
	} else if root.Kind != yaml.MappingNode {
		return nil, errors.New("it is not a list of flags, one a line, such as `nbd: 127.0.0.1:10809`")
	}
	if err := new(yamlExpansion).check(&shape, 0); err != nil {
		return nil, err
	}
	err = shape.Decode(&file)
	return file, err
}

// Plain returns the text of a value as it is written.
func Plain(v *yaml.Node) (string, error) {
	switch {
	case v.Kind == yaml.AliasNode:
		return Plain(v.Alias)
	case v.Kind == yaml.SequenceNode && len(v.Content) == 1:
		return Plain(v.Content[0])
	case v.Kind != yaml.ScalarNode:
		return "", errors.New("neither a plain value nor a list of them")
	case v.ShortTag() == "!!null" && v.Value != "":
		return "", fmt.Errorf("YAML reads %s as no value: write \"\" for an empty value, or put the text in quotes",
			v.Value)
	}
	return v.Value, nil
}

// OddSpace reports whitespace that YAML does not accept. YAML's own error messages do not mention
// it.
func OddSpace(text []byte) string {
	number := 0
	for line := range bytes.Lines(text) {
		number++
		switch {
		case line[0] == '\t':
			return fmt.Sprintf(" (line %d begins with a tab, where YAML wants spaces)", number)
		case bytes.Contains(line, []byte("\u00a0")):
			return fmt.Sprintf(" (line %d has a no-break space, as web pages do: type an ordinary one)", number)
		}
	}
	return ""
}
