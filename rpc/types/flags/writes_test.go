package flags_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

// writer sends REST requests to a new cluster.
type writer struct {
	*servetest.Cluster
	t *testing.T
}

func newWriter(t *testing.T) writer {
	c := servetest.New(t, nil, flags.Type)
	t.Cleanup(c.Close)
	return writer{c, t}
}

// do sends a request such as "GET flag-sets", and checks its status and that the response contains every string in texts.
func (w writer) do(status int, request, body string, texts ...string) map[string]any {
	w.t.Helper()
	method, path, _ := strings.Cut(request, " ")

	got, resp := w.REST(method, "/api/v1/"+path, body)
	if got != status {
		w.t.Fatalf("%s: got %d %v, want %d", request, got, resp, status)
	}

	for _, text := range texts {
		if !strings.Contains(fmt.Sprint(resp), text) {
			w.t.Errorf("%s: got %v, want %q", request, resp, text)
		}
	}
	return resp
}

func booleanWith(fields string) string {
	return `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on"` + fields + `}`
}

const staffTargetingField = `,"targeting":{"if":[{"$ref":"staff"},"on","off"]}`

func TestKilledFlagSurvivesPruneAndDelete(t *testing.T) {
	w := newWriter(t)
	release := `{"prune":true,"$segments":{"staff":{"keys":["ann"]}},"flags":{"f":` + booleanWith(staffTargetingField) + `}}`
	w.do(200, "POST flag-sets/p/apply", release)
	w.do(200, "POST flags/p/f/kill", `{}`)

	for _, document := range []string{`{"prune":true,"flags":{}}`, release} {
		w.do(200, "POST flag-sets/p/apply", document)
		w.do(200, "POST flags/p/f/explain", `{"context":{"targetingKey":"ann"}}`, "variant:off")
	}

	w.do(200, "POST flag-sets/p/apply", `{"prune":true,"flags":{}}`, "prune keeps what is killed")
	w.do(200, "PUT flags/p/f", booleanWith(""), "until the kill is lifted")
	w.do(400, "PUT flags/p/f", `{"state":"ENABLED","variants":{"on":true,"off":true}}`, "lift the kill first")
	w.do(409, "POST flags/p/f/on", `{}`, "is killed")
	w.do(409, "DELETE flags/p/f", "", "ends the kill")
	w.do(409, "DELETE flag-sets/p?env=default", "", "ends the kill")
	w.do(200, "DELETE flags/p/f?lift=true", "")
}

func TestPromoteWarnsAboutDifferencesInTarget(t *testing.T) {
	w := newWriter(t)
	w.do(200, "PUT segments/p/staff", `{"keys":["ann"]}`)
	w.do(200, "PUT flags/p/plain", booleanWith(""))
	w.do(200, "PUT flags/p/f", booleanWith(staffTargetingField))
	w.do(200, "POST flags/p/plain/promote", `{"to_env":"live"}`, "creates the environment p/live")
	w.do(200, "PUT segments/p/staff?env=live", `{"keys":["bob"]}`)
	w.do(200, "POST flags/p/f/promote", `{"to_env":"live","dry_run":true}`, `segment "staff"`)
	w.do(200, "POST flags/p/f/kill", `{}`)
	w.do(409, "POST flags/p/f/promote", `{"to_env":"live"}`, "is killed in p/default")
}

func TestRolloutThatBeganInThePastGetsWarning(t *testing.T) {
	const steps = `[{"at":"1999-01-01T00:00:00Z","percent":1},{"at":"1999-02-01T00:00:00Z","percent":100}]`
	w := newWriter(t)
	w.do(200, "PUT flags/p/f", booleanWith(`,"rollout":{"variant":"on","steps":`+steps+`}`), "p/default gets 100% at once")
	w.do(200, "POST flags/p/f/promote", `{"to_env":"live","dry_run":true}`, "p/live gets 100% at once")
}

func TestWritesRejectInvalidRulesAndWarnAboutFlagsOmittedFromFlagd(t *testing.T) {
	w := newWriter(t)
	w.do(400, "PUT flags/p/f", booleanWith(`,"targeting":{"if":[{"var":"a"},true]}`), "line 1", "not the name of a variant")
	split := booleanWith(`,"targeting":{"fractional":[["on",50],["off",50]]}`)
	w.do(200, "PUT flags/p/f", split)
	w.do(200, "PUT flag-sets/p/split", `{"split":"flagd-0.15"}`, "in-process providers", `flag "f"`)
	w.do(200, "PUT flags/p/g", split, "flagd-0.15-in-process", `flag "g"`)
	w.do(200, "PUT flag-sets/p/split", `{"split":"flagd-0.15-in-process"}`)
	w.do(200, "GET flag-sets/p/export?flagd=true", "", "left_out:[]")
}

func TestOnAndOffSwitchPlainBooleanFlags(t *testing.T) {
	w := newWriter(t)
	w.do(200, "PUT flags/p/f", `{"state":"DISABLED","variants":{"yes":true,"no":false},"description":"<b>"}`)
	w.do(200, "POST flags/p/f/on", "", "default_variant:yes", "state:ENABLED", "<b>")
	w.do(409, "POST flags/p/f/off", `{"revision":1}`)
	w.do(200, "POST flags/p/f/off", "", "default_variant:no")
	w.do(200, "PUT flags/p/f", booleanWith(`,"targeting":{"var":"choice"}`))
	w.do(409, "POST flags/p/f/off", "", "with kill")
}

func TestDeleteSetKeepsHistory(t *testing.T) {
	w := newWriter(t)
	w.do(200, "POST flag-sets/p/apply", `{"flags":{"a":`+booleanWith("")+`,"b":`+booleanWith("")+`}}`)

	for range 55 { // a flag keeps only 100 versions, so 110 writes leave gaps in the set's history
		w.do(200, "POST flags/p/a/off", "")
		w.do(200, "POST flags/p/a/on", "")
	}

	w.do(400, "DELETE flag-sets/p", "", "env is missing")
	w.do(200, "DELETE flag-sets/p?env=default&dry_run=true", "", "total:2")
	w.do(200, "DELETE flag-sets/p?env=default", "", "total:2")
	w.do(404, "DELETE flag-sets/p?env=default", "")
	w.do(200, "GET flag-sets", "", "sets:[]")

	var got []string
	for token := ""; len(got) == 0 || token != ""; {
		page := w.do(200, "GET flag-sets/p/history?page_size=1&page_token="+token, "")
		for _, c := range page["changes"].([]any) {
			got = append(got, fmt.Sprint(c.(map[string]any)["action"], " ", c.(map[string]any)["key"]))
		}
		token = page["next_page_token"].(string)
	}

	if len(got) != 102 || fmt.Sprint(got[:3], got[101]) != "[delete b delete a update a]create b" {
		t.Errorf("got the history %v, want 102 changes from the deletion of b back to its creation", got)
	}
}
