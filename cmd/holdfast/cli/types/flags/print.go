package flags

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/types/flags/restjson"
)

// Print prints m in the selected output format, using t for the table format. It overrides CLI.Print so that flag definitions
// and values appear as nested JSON, as in the REST API, instead of as strings.
func (s *scope) Print(m proto.Message, t *cli.Table) error {
	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m)
	if err == nil {
		text, err = restjson.Codec{}.Rewrite(m, text)
	}
	if err != nil {
		return fmt.Errorf("encode the response: %w", err)
	}
	return s.PrintValue(json.RawMessage(text), t)
}

// printItem returns err if it is not nil, and otherwise prints item. It accepts the results of an SDK call directly.
func (s *scope) printItem(item *pb.Item, err error) error {
	if err != nil {
		return err
	}
	return s.Print(item, itemTable(item.Kind, item))
}

func itemTable(kind string, items ...*pb.Item) *cli.Table {
	t := &cli.Table{Header: []string{"key", "state", "serves", "revision", "updated at", "owners"}}
	if kind == "segment" {
		t.Header = []string{"key", "keys", "revision", "updated at", "rule"}
	}

	for _, item := range items {
		var d struct {
			State, DefaultVariant string
			Owners                []string
			Keys, Prerequisites   []any
			Targeting, Rollout    map[string]any
			Rule                  json.RawMessage
		}

		_ = json.Unmarshal([]byte(item.Definition), &d) // a field of an unexpected type just leaves its cell empty
		revision := fmt.Sprint(item.Revision)
		at := cli.FormatTime(item.UpdatedAt)
		state := strings.ToLower(d.State)
		serves := cmp.Or(d.DefaultVariant, "code default")

		switch {
		case kind == "segment":
			t.Add(item.Key, fmt.Sprint(len(d.Keys)), revision, at, truncateCell(string(d.Rule)))
			continue
		case item.KilledVariant != "":
			state = "killed"
			serves = item.KilledVariant
		case state == "disabled":
			serves = "code default"
		case len(d.Targeting)+len(d.Rollout)+len(d.Prerequisites) > 0:
			serves = "by rules, else " + serves
		}
		t.Add(item.Key, state, serves, revision, at, strings.Join(d.Owners, ","))
	}

	return t
}

// printSets returns err if it is not nil, and otherwise prints the flag sets in resp.
func (s *scope) printSets(resp *pb.ListSetsResponse, err error) error {
	if err != nil {
		return err
	}

	t := &cli.Table{Header: []string{"project", "env", "flags", "segments", "revision", "split"}}
	for _, set := range resp.Sets {
		t.Add(set.Project, set.Env, fmt.Sprint(set.Flags), fmt.Sprint(set.Segments), fmt.Sprint(set.Revision), set.Split)
	}
	return s.Print(resp, withPageHint(t, resp.NextPageToken))
}

func (s *scope) printChanges(resp *pb.WriteResponse, dryRun bool) error {
	t := &cli.Table{}
	for _, change := range resp.Changes {
		addChange(t, change, change.Action, change.Kind, change.Key)
	}

	if more := int(resp.Total) - len(resp.Changes); more > 0 {
		t.Add(fmt.Sprintf("and %d more", more))
	}

	if dryRun {
		t.Add(fmt.Sprintf("%d to change; nothing was written", resp.Total))
	} else {
		t.Add(fmt.Sprintf("%d changed; revision %d", resp.Total, resp.Revision))
	}
	return s.Print(resp, t)
}

// addChange adds a row for each difference between the old and the new definition in change. The first row starts with the given
// cells.
func addChange(t *cli.Table, change *pb.Change, cells ...string) {
	if len(change.Differences) == 0 || change.Action == "create" || change.Action == "delete" {
		t.Add(append(cells, "")...)
		return
	}

	for _, d := range change.Differences {
		t.Add(append(cells, fmt.Sprintf("%s: %s -> %s", cmp.Or(d.Path, "/"), truncateCell(d.Before), truncateCell(d.After)))...)
		cells = make([]string, len(cells))
	}
}

// truncateCell truncates a JSON value to 80 characters for a table cell. An empty value is shown as "none".
func truncateCell(value string) string {
	if cut := fmt.Sprintf("%.80s", value); cut != value {
		return cut + "…"
	}
	return cmp.Or(value, "none")
}

// withPageHint adds a row that shows how to request the next page, if there is one.
func withPageHint(t *cli.Table, next string) *cli.Table {
	t.AddNextPageHint(next)
	return t
}

func indentJSON(text string) ([]byte, error) {
	var b bytes.Buffer
	err := json.Indent(&b, []byte(strings.TrimSpace(text)+"\n"), "", "  ")
	return b.Bytes(), err
}
