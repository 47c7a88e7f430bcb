package flags

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Initial definitions of a new flag and a new segment.
const (
	newFlag    = `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"}`
	newSegment = `{"attribute":"targetingKey","keys":[]}`
)

// editor is the data of the page that edits a definition as JSON.
type editor struct {
	itemRef
	Text     string
	Revision uint32
	// Overtaken is the newer revision of the item if another user saved one during this edit, and nil otherwise.
	Overtaken *pb.Item
}

func showEditor(r *page.Request, p itemRef) (any, error) {
	d := &editor{itemRef: p, Text: pretty(flagOrSegment(p, newFlag, newSegment))}
	if r.Title = fmt.Sprintf("New %s in %s", p.Kind(), p.Set()); p.Key == "" {
		return d, nil
	}

	r.Title = fmt.Sprintf("Edit %s in %s", p.Key, p.Set())
	r.GoRequired(func(ctx context.Context) error {
		it, err := p.get(ctx, r, 0)
		if err == nil {
			d.Text = pretty(it.Definition)
			d.Revision = it.Revision
			if seen := r.HTTP.PostForm.Get("revision"); seen != "" && seen != fmt.Sprint(it.Revision) {
				d.Overtaken = it
			}
		}
		return ignoreNotFound(err)
	})

	return d, r.Wait()
}

var errorLine = regexp.MustCompile(`": line (\d+), column \d+: `)

// quoteLine adds the offending line of the definition to err, if err has a line number.
func quoteLine(err error, definition string) error {
	if m := errorLine.FindStringSubmatch(page.Message(err)); m != nil {
		n, _ := strconv.Atoi(m[1])
		for line := range strings.Lines(definition) {
			if n--; n == 0 {
				return page.Invalidf("%s. Line %s is: %s", page.Message(err), m[1], abridge(strings.TrimSpace(line)))
			}
		}
	}
	return err
}

// A rewrite computes the new definition from the submitted form and the previous definition, which is empty for a new item.
type rewrite func(r *page.Request, before string) (string, error)

// draft is an unsaved change. It is based on the revision that the user saw, not on the newest one, so resubmitting a form
// produces an identical request.
type draft struct {
	revision        uint32
	before          *pb.Item
	text, canonical string // the new definition: text as entered, canonical in normalized form
}

func newDraft(r *page.Request, p itemRef, change rewrite) (d draft, err error) {
	if d.revision, err = uint32Param(r, "revision"); d.revision != 0 {
		d.before, err = p.get(r.Context(), r, d.revision)
	}
	if err != nil {
		return d, err
	}
	if d.text, err = change(r, d.before.GetDefinition()); err != nil {
		return d, err
	}

	parsed, err := eval.Parse(eval.Name{Kind: p.Kind(), Key: p.Key}, []byte(d.text))
	if err != nil {
		return d, quoteLine(page.Invalidf("%v", err), d.text)
	}

	d.canonical = parsed.JSON
	return d, nil
}

// command returns the equivalent CLI command. A large definition is replaced by a placeholder.
func (d draft) command(r *page.Request, p itemRef) string {
	const maxDefinitionBytes = 4 << 10
	definition := d.canonical
	if len(definition) > maxDefinitionBytes {
		definition = "FILE"
	}
	return p.commandWith("put", []string{definition}, "revision", fmt.Sprint(d.revision), "reason", r.Get("reason"))
}

// saveAction returns an action that previews the diff of a rewrite and, once that is confirmed, saves it.
func saveAction(path string, change rewrite) page.Action {
	plan := func(r *page.Request, p itemRef) (page.Plan, error) {
		d, err := newDraft(r, p, change)
		return page.Plan{
			Title: fmt.Sprintf("Save %s in %s", p.Key, p.Set()), Steps: describeEffect(d.before), Button: "Save",
			Before: pretty(d.before.GetDefinition()), After: pretty(d.canonical), Command: d.command(r, p),
		}, err
	}
	return page.Action{Path: path, Plan: withRef(plan), Do: withRef(func(r *page.Request, p itemRef) (page.Done, error) { return save(r, p, change) })}
}

// describeEffect returns the text that tells the user how saving will affect clients.
func describeEffect(before *pb.Item) []string {
	if before.GetKilledVariant() != "" {
		return []string{"The flag stays killed: clients get " + before.KilledVariant + " until the kill is lifted."}
	}
	return []string{"Clients get the change at once. If it affects a protected flag, it waits for approval."}
}

func save(r *page.Request, p itemRef, change rewrite) (page.Done, error) {
	d, err := newDraft(r, p, change)
	if err != nil {
		return page.Done{}, err
	}

	c := pb.NewFlagsClient(r.Conn)
	it, err := flagOrSegment(p, c.Put, c.PutSegment)(r.Context(), &pb.PutRequest{
		Project: p.Project, Env: p.Env, Key: p.Key, Definition: d.text, Revision: &d.revision, Reason: r.Get("reason"),
	})
	switch kind := serve.KindOf(err); {
	case kind == serve.ApprovalRequired:
		return page.Done{Message: "Nothing has changed yet: " + page.Message(err), To: p.URL("flag"), Held: true}, nil
	case kind == serve.Conflict && d.revision == 0:
		return page.Done{}, serve.Errorf(kind, "%s %q exists already in %s", p.Kind(), p.Key, p.Set())
	case err != nil:
		return page.Done{}, quoteLine(err, d.text)
	}

	return writeOutcome(p, "Saved", d.revision, it.Revision, d.command(r, p)), nil
}

// writeOutcome returns the outcome of a write. from is the item's old revision and to its new one. The outcome has an undo form if
// there is a previous revision.
func writeOutcome(p itemRef, verb string, from, to uint32, command string) page.Done {
	done := page.Done{Message: fmt.Sprintf("%s %s as revision %d.", verb, p.Key, to), Command: command, To: p.URL("flag")}
	if from == to {
		done.Message = "Nothing has changed: the definition is the same."
	} else if from != 0 {
		done.Undo = &page.Form{Path: "flag-revert", Values: p.Fields("to", from)}
	}
	return done
}

func create(r *page.Request, p itemRef) (page.Done, error) {
	p.Key = strings.TrimSpace(p.Key)
	return save(r, p, func(r *page.Request, _ string) (string, error) {
		flag := parse(newFlag)
		if text := r.Get("description"); text != "" {
			flag["description"] = text
		}
		flag["owners"] = commaSeparated(r.Get("owners"))
		return jsonvalue.Format(flag), nil
	})
}

// enteredDefinition is the rewrite that replaces the definition with the text from the editor.
func enteredDefinition(r *page.Request, _ string) (string, error) { return r.Text("definition"), nil }

// editFlag returns a rewrite that changes the fields of an existing flag.
func editFlag(change func(r *page.Request, flag object) error) rewrite {
	return func(r *page.Request, before string) (string, error) {
		flag := parse(before)
		if flag == nil {
			return "", page.Invalidf("the revision of the flag is missing")
		}
		err := change(r, flag)
		return indent(flag, "\n"), err
	}
}

func setDefault(r *page.Request, flag object) error {
	flag["defaultVariant"] = r.Text("variant")
	return nil
}

func setState(r *page.Request, flag object) error {
	flag["state"] = r.Get("state")
	return nil
}

// addRule inserts a targeting rule before the existing ones.
func addRule(r *page.Request, flag object) error {
	op := r.Get("op")
	text := r.Get("value")
	var value any = text

	switch {
	case op == "in":
		value = append([]string{}, commaSeparated(text)...)
	case op != "$ref" && comparisonPhrase(op) == "":
		return page.Invalidf("choose one of the comparisons")
	// Except for starts_with and ends_with, compare with a JSON constant if the text is one, and otherwise with a string.
	case !strings.HasSuffix(op, "_with"):
		if constant, err := jsonvalue.Parse([]byte(text), 0); err == nil {
			value = constant
		}
	}

	when := object{op: []any{object{"var": cmp.Or(r.Get("attribute"), logic.TargetingKey)}, value}}
	if op == "$ref" {
		when = object{op: text}
	}

	setBranches(flag, append([]any{when, r.Text("variant")}, branches(flag)...))
	return nil
}

// ruleIndex converts the 1-based rule position in a form field to a 0-based index. rules is the number of valid positions.
func ruleIndex(r *page.Request, field string, rules int) (int, error) {
	n, err := r.Int(field)
	if err != nil || n < 1 || n > int64(rules) {
		return 0, page.Invalidf("%s must be the position of a rule, from 1 to %d", field, rules)
	}
	return int(n) - 1, nil
}

func moveRule(r *page.Request, flag object) error {
	args := branches(flag)
	from, fromErr := ruleIndex(r, "rule", len(args)/2) // excludes the else branch, which cannot be moved
	to, toErr := ruleIndex(r, "to", len(args)/2)
	if err := cmp.Or(fromErr, toErr); err != nil {
		return err
	}

	moved := slices.Clone(args[2*from : 2*from+2])
	setBranches(flag, slices.Insert(slices.Delete(args, 2*from, 2*from+2), 2*to, moved...))
	return nil
}

func removeRule(r *page.Request, flag object) error {
	args := branches(flag)
	i, err := ruleIndex(r, "rule", (len(args)+1)/2)
	if err == nil {
		setBranches(flag, slices.Delete(args, 2*i, min(2*i+2, len(args))))
	}
	return err
}
