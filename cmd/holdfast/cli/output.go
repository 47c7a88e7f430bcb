package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"text/tabwriter"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// Table is the output of --output=table: a header and rows of cells.
type Table struct {
	Header []string
	Rows   [][]string
}

// Add adds a row.
func (t *Table) Add(cells ...string) { t.Rows = append(t.Rows, cells) }

// AddField adds a row with a name and a value, unless the value is empty.
func (t *Table) AddField(name, value string) {
	if value != "" {
		t.Add(name, value)
	}
}

// Print prints a response in the format selected by --output. For the table format it prints t. For JSON and YAML it prints m, with
// the field names of the REST API.
func (c *CLI) Print(m proto.Message, t *Table) error { return c.PrintField(m, "", t) }

// PrintField is like Print, but JSON and YAML contain only the named field of m.
func (c *CLI) PrintField(m proto.Message, name string, t *Table) error {
	if c.Format == "table" {
		return c.PrintTable(t)
	}

	b, err := toJSON(m)
	if err != nil {
		return err
	}
	if name == "" {
		return c.printJSON(b)
	}

	var all map[string]json.RawMessage
	if err := json.Unmarshal(b, &all); err != nil {
		return fmt.Errorf("encode the response: %w", err)
	}
	return c.PrintValue(map[string]json.RawMessage{name: all[name]}, t)
}

// PrintValue is like Print for any value that encodes as JSON.
func (c *CLI) PrintValue(v any, t *Table) error {
	if c.Format == "table" {
		return c.PrintTable(t)
	}

	b, err := json.Marshal(v)
	if err != nil {
		return fmt.Errorf("encode the response: %w", err)
	}
	return c.printJSON(b)
}

// toJSON encodes a message as the REST API does.
func toJSON(m proto.Message) ([]byte, error) {
	b, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode the response: %w", err)
	}
	return b, nil
}

// fromJSON is like json.Unmarshal, but decodes numbers as json.Number. As a float64, 1000000 would be printed as 1e+06.
func fromJSON(b []byte, v any) error {
	d := json.NewDecoder(bytes.NewReader(b))
	d.UseNumber()
	if err := d.Decode(v); err != nil {
		return fmt.Errorf("encode the response: %w", err)
	}
	return nil
}

func (c *CLI) printJSON(b []byte) error {
	var v any
	if err := fromJSON(b, &v); err != nil {
		return err
	}

	if c.Format == "yaml" {
		enc := yaml.NewEncoder(c.Stdout)
		enc.SetIndent(2)
		if err := enc.Encode(convertJSONNumbers(v)); err != nil {
			return fmt.Errorf("write the output: %w", err)
		}
		return enc.Close()
	}

	var text strings.Builder
	enc := json.NewEncoder(&text)
	enc.SetIndent("", "  ")
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		return fmt.Errorf("encode the response: %w", err)
	}

	escaped := unescapedControl.ReplaceAllStringFunc(text.String(), func(char string) string { return fmt.Sprintf(`\u%04x`, []rune(char)[0]) })
	if _, err := fmt.Fprint(c.Stdout, escaped); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// unescapedControl matches the control characters that package json does not escape, although a terminal may interpret them.
var unescapedControl = regexp.MustCompile(`[\x7f-\x9f]`)

// convertJSONNumbers replaces every json.Number in v by an int64 or float64. YAML would print a json.Number as a string.
func convertJSONNumbers(v any) any {
	switch v := v.(type) {
	case json.Number:
		if n, err := v.Int64(); err == nil {
			return n
		}
		if f, err := v.Float64(); err == nil {
			return f
		}
	case []any:
		for i := range v {
			v[i] = convertJSONNumbers(v[i])
		}
	case map[string]any:
		for k := range v {
			v[k] = convertJSONNumbers(v[k])
		}
	}

	return v
}

// PrintTable prints a table, regardless of --output.
func (c *CLI) PrintTable(t *Table) error {
	w := tabwriter.NewWriter(c.Stdout, 0, 4, 2, ' ', 0)
	if len(t.Header) > 0 {
		_, _ = fmt.Fprintln(w, strings.ToUpper(strings.Join(t.Header, "\t")))
	}

	for _, row := range t.Rows {
		cells := make([]string, len(row))
		for i, cell := range row {
			cells[i] = printable(cell)
		}
		_, _ = fmt.Fprintln(w, strings.Join(cells, "\t"))
	}

	if err := w.Flush(); err != nil {
		return fmt.Errorf("write the output: %w", err)
	}
	return nil
}

// printable quotes text that contains control characters. Values such as names and devices come from clients, which must not be
// able to inject terminal escape sequences.
func printable(s string) string {
	if strings.ContainsFunc(s, func(r rune) bool { return !strconv.IsPrint(r) }) {
		return strconv.Quote(s)
	}
	return s
}

// TextTable returns a table without a header that has one row for each line.
func TextTable(lines ...string) *Table {
	t := &Table{}
	for _, line := range lines {
		t.Add(line)
	}
	return t
}

// ReplaceFile atomically writes a file that only its owner can read, unless write changes its mode. If write fails, an existing file
// is left unchanged.
func ReplaceFile(path string, write func(*os.File) error) error {
	f, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".*") // hidden, in case the process is killed
	if err != nil {
		return err
	}
	defer func() { _ = os.Remove(f.Name()) }() // fails harmlessly after a successful rename

	if err := cmp.Or(write(f), f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), path)
}
