package queues

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/types/queues/restjson"
)

const fileHelp = "FILE is JSON or YAML with the fields of the REST API, or - for standard input:"

// readTasks decodes a JSON or YAML file into request. A top-level list is treated as the request's "tasks" field.
func readTasks(path string, request proto.Message) error {
	b, err := cli.ReadFile(path)
	if err != nil {
		return cli.UsageErrorf("%w", err)
	}

	if !json.Valid(b) {
		if b, err = yamlToJSON(b); err != nil {
			return cli.UsageErrorf("cannot read %s as JSON or YAML: %w", path, err)
		}
	}

	if bytes.TrimSpace(b)[0] == '[' {
		b = fmt.Appendf(nil, `{"tasks":%s}`, b)
	}
	if err := restjson.Unmarshal(b, request); err != nil {
		return cli.UsageErrorf("%s: %w", path, err)
	}
	return nil
}

func yamlToJSON(b []byte) ([]byte, error) {
	var document yaml.Node
	d := yaml.NewDecoder(bytes.NewReader(b))
	if err := d.Decode(&document); err != nil {
		return nil, err
	}

	if err := d.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) {
		return nil, errors.New("it has more than one document; put the tasks into one list")
	}

	keepDatesAsStrings(&document)
	var v any
	if err := document.Decode(&v); err != nil {
		return nil, err
	}
	return json.Marshal(v)
}

// keepDatesAsStrings retags YAML timestamps as strings. Otherwise a date such as 2026-01-31 in a payload would become 2026-01-31T00:00:00Z.
func keepDatesAsStrings(n *yaml.Node) {
	if n.Tag == "!!timestamp" {
		n.Tag = "!!str"
	}
	for _, child := range n.Content {
		keepDatesAsStrings(child)
	}
}
