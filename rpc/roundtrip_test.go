package rpc

import (
	"io"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// putBody decodes text as the body of the PUT with the given pattern, and returns the request and its warnings.
func putBody(t *testing.T, table routeTable, pattern, text string) (proto.Message, []string, error) {
	t.Helper()
	name := strings.ReplaceAll(strings.TrimPrefix(table["PUT "+pattern].method, "/"), "/", ".")
	method, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		t.Fatalf("PUT %s: %v", pattern, err)
	}

	req := newMessage(t, method.(protoreflect.MethodDescriptor).Input())
	b := &body{
		ReadCloser: io.NopCloser(strings.NewReader(text)), ctx: serve.WithWarnings(t.Context()),
		method: http.MethodPut, resource: table.resource(pattern),
	}
	err = jsonBody{types: all.Types}.decode(b, req)
	return req, serve.Warnings(b.ctx), err
}

func newMessage(t *testing.T, d protoreflect.MessageDescriptor) proto.Message {
	t.Helper()
	messageType, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err != nil {
		t.Fatal(err)
	}
	return messageType.New().Interface()
}

func TestEveryPutAcceptsWhatItsGetReturns(t *testing.T) {
	// Before you add a field here, check that a PUT keeps its value. Otherwise it belongs in neverIgnored.
	ignored := map[protoreflect.Name]string{
		"Retention": "partitions",
		"Schedule":  "next_run_at, last_run_at, updated_at, restored, author, skipped_runs, last_skipped_at",
		"Queue": "depth, backlog, ready_by_priority, oldest_ready_seconds, types, totals, rates, wait_seconds, run_seconds, " +
			"restored, job_ids, bytes, outbox, largest_fairness_keys",
		"SessionPolicy": "revision, updated_at",
		"Webhook":       "backlog, error, author, paused, delivery",
		"Receiver":      "backlog, delivered, dropped, last_error, last_error_at, missing_shards, author, paused, delivery",
	}
	otherShape := []protoreflect.Name{"Preferences", "ExperimentResults", "ListClientsResponse"}
	withoutGet := []string{
		"/api/v1/flag-sets/{project=*}/split", "/api/v1/keys/{name=*}/quota", "/api/v1/users/{user_id=*}/devices/{device_id=*}",
		"/api/v1/metric-metadata/{metric=*}", "/api/v1/kv:quota",
	}

	table := routes(New(Options{Types: all.Types, Metrics: NewMetrics()}).serviceNames())
	encoder := jsonBody{types: all.Types}
	for route := range table {
		pattern, isPut := strings.CutPrefix(route, "PUT ")
		if !isPut || slices.Contains(withoutGet, pattern) {
			continue
		}

		resource := table.resource(pattern)
		if resource == nil {
			t.Errorf("%s has no GET", route)
			continue
		}
		if slices.Contains(otherShape, resource.Name()) {
			continue
		}

		response, err := encoder.encode(newMessage(t, resource))
		if err != nil {
			t.Fatal(err)
		}

		// An empty response has null for nested messages. A queue always has settings.
		text := regexp.MustCompile(`"settings":\s*null`).ReplaceAllString(string(response), `"settings":{}`)
		_, warnings, err := putBody(t, table, pattern, text)
		_, got, _ := strings.Cut(strings.Join(warnings, ""), ": ")
		if err != nil || got != ignored[resource.Name()] {
			t.Errorf("%s: got error %v and the ignored fields %q, want %q", route, err, got, ignored[resource.Name()])
		}
	}
}

func TestPutIgnoresNothingThatMatters(t *testing.T) {
	const queue, schedule, counter = "queues/{queue=*}", "schedules/{name=*}", "counters/{key=**}"
	table := routes(New(Options{Types: all.Types, Metrics: NewMetrics()}).serviceNames())
	for _, test := range []struct {
		pattern, body string
		want          string // the decoded request; empty if the body is rejected
	}{
		{queue, `{"queue":"q","paused":true,"bytes":1,"settings":{"queue":"q","max_running":2}}`, `{"queue":"q","max_running":2,"paused":true}`},
		{queue, `{"queue":"other","bytes":1,"settings":{"queue":"q"}}`, ""},
		{queue, `{"bytes":1,"max_running":3,"settings":{"max_running":2}}`, ""},
		{queue, `{"bytes":1,"settings":{"max_runing":2}}`, ""},
		{queue, `{"bytes":1,"settings":{"max_running":null}}`, ""},
		{queue, `{"bytes":1,"settings":[{}]}`, ""},
		{queue, `{"paused":false,"settings":{"paused":true}}`, ""},
		{queue, `{"queue":"q","settings":{"max_running":2}}`, `{"queue":"q","max_running":2}`},
		{"session-policies/{type=*}", `{"revision":3}`, `{"expected_revision":3}`},
		{schedule, `{"warnings":["a"],"cron":"@daily","paused":true,"nextRunAt":null}`, `{"cron":"@daily","paused":true}`},
		{schedule, `{"crom":"@daily","author":"a"}`, ""},
		{schedule, `{"cron":"@daily","author":"a"`, ""},
		{counter, `{"value":"7","expires_at":null}`, `{"value":7}`},
		{counter, `{"value":"7","expires_at":"2030-01-01T00:00:00Z"}`, `{"value":7,"expires_at":"2030-01-01T00:00:00Z"}`},
		{"session-policies/{type=*}", `{"revision":3,"updated_at":null}`, `{"expected_revision":3}`},
		{"flag-webhooks/{project=*}/{name=*}", `{"author":"a","paused":true}`, ""},
		{"logout-receivers/{name=*}", `{"author":"a","paused":true}`, ""},
		{"users/{user_id=*}/preferences", `{"preferences":[{"category":"a","channels":[]}]}`, ""},
		{"experiments/{project=*}/{key=*}", `{"experiment":{"control":"a"},"confidence":0.95}`, ""},
		{"policies/{policy_id=*}/clients", `{"clients":[],"next_page_token":""}`, ""},
	} {
		got, _, err := putBody(t, table, "/api/v1/"+test.pattern, test.body)
		if (err != nil) != (test.want == "") {
			t.Errorf("%s %s: got error %v, want the request %q", test.pattern, test.body, err, test.want)
		} else if want, _, _ := putBody(t, table, "/api/v1/"+test.pattern, test.want); err == nil && !proto.Equal(got, want) {
			t.Errorf("%s %s: got %v, want %v", test.pattern, test.body, got, want)
		}
	}
}
