package jsonerror

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

func TestExplainNamesFieldAndExpectedType(t *testing.T) {
	task := func(fields string) string { return `{"follow_ups":[{"backoff":null}, {` + fields + `}]}` }
	for text, want := range map[string]string{
		`[]`:                          "the request: use an object with the fields task_id, ",
		`{"followUps":{}}`:            "followUps: use a list in which each item is an object",
		`{"follow_ups":[null]}`:       "follow_ups[0]: use an object",
		task(`"delay":"5m"`):          "follow_ups[1].delay: use a number, without a unit",
		task(`"run_at":1900000000`):   "run_at: use a time with its zone",
		task(`"run_at":"today"`):      "run_at: use a time with its zone",
		task(`"backoff": 0`):          "backoff: use an object with the fields initial, multiplier, max, jitter",
		task(`"backoff":{"type":1}`):  `unknown field "follow_ups[1].backoff.type": use an object with the fields initial`,
		task(`"priority":"high"`):     "priority: use a whole number",
		task(`"depends_on":[1]`):      "depends_on: use a list in which each item is a string",
		task(`"requires":{"a":true}`): "requires: use an object in which each value is a string",

		// These keep the error of protojson.
		`{`:                                      "unexpected EOF",
		task(`"type":"a","type":"b"`):            "duplicate field",
		task("\"type\":\"\xff\""):                "invalid UTF-8",
		strings.Repeat(" ", maxTextBytes) + `[]`: "unexpected token",
	} {
		m := &pb.CompleteRequest{}
		if err := Explain(protojson.Unmarshal([]byte(text), m), []byte(text), m); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.80q: got %v, want %q", text, err, want)
		}
	}
}
