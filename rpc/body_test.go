package rpc

import (
	"errors"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	counterspb "github.com/holdfastdb/holdfast/api/pb/counters"
	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	kvpb "github.com/holdfastdb/holdfast/api/pb/kv"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/rpc/all"
)

func TestBodyMustBeOneJSONValue(t *testing.T) {
	for text, valid := range map[string]bool{
		`{"client_id":"a"}`: true, "{} \n\t": true, `{} {}`: false, `{}}`: false, `{}]`: false, `{}x`: false, `{}"`: false, `{},`: false,
	} {
		err := jsonBody{}.decode(strings.NewReader(text), &limitspb.CheckRequest{})
		if (err == nil) != valid || errors.Is(err, io.EOF) {
			t.Errorf("%q: got error %v, want valid %v", text, err, valid)
		}
	}
}

func TestNullMeansAbsentUnlessThatIsDangerous(t *testing.T) {
	const post, put, patch = http.MethodPost, http.MethodPut, http.MethodPatch
	for _, test := range []struct {
		method          string
		request         proto.Message
		rejected, valid []string
	}{
		{post, &counterspb.AddRequest{}, []string{`{"delta":null}`, `{"ttl":0}`, `{"ttl":"0.0"}`}, []string{`{}`, `{"delta":0,"min":0}`}},
		{put, &counterspb.SetRequest{}, []string{`{"value":1,"ifValue":null}`, `{"value":null}`}, []string{`{"value":1,"if_value":0}`}},
		{put, &kvpb.SetRequest{}, []string{`{"if_value":null}`, `{"if_absent":null}`, `{"keep_ttl":null}`}, []string{`{"if_absent":false}`}},
		{put, &keyspb.SetKeyQuotaRequest{}, []string{`{"requests_per_second":null}`}, []string{`{"requests_per_second":0}`}},
		{post, &flagspb.RevertRequest{}, []string{`{"to_revision":null}`}, []string{`{}`}},
		{post, &filespb.FileTicketRequest{}, []string{`{"max_bytes":0}`, `{"expires_in":0}`}, []string{`{"max_bytes":1}`}},
		{post, &sessionspb.RevokeMatchingRequest{}, []string{`{"dry_run":null}`, `{"created_before":null}`, `{"ip_range":""}`}, []string{`{"next":""}`}},
		{
			post, &queuespb.JobRequest{},
			[]string{`{"task_ids":[]}`, `{"taskIds":[]}`, `{"task_ids":null}`, `{"type":""}`, `{"due_before":null}`, `{"ids":["1"]}`},
			[]string{`{}`, `{"task_ids":["1"]}`},
		},
		{
			post, &queuespb.CompleteRequest{},
			[]string{`{"follow_ups":[{},{"backoff":{"jitter":null}}]}`},
			[]string{`{"result":null,"follow_ups":[{"payload":{"type":null}},{"backoff":{}}]}`},
		},
		{put, &flagspb.PutRequest{}, []string{`{"revision":null}`}, []string{`{"defaultVariant":null}`}},
		{put, &suggestpb.SuggestRule{}, nil, []string{`{"from":null,"words":[]}`, `{"words":null}`}},
		{post, &queuespb.NewTask{}, []string{`{"expires_in":null}`}, []string{`{"run_at":null,"delay":null,"priority":null,"type":null}`}},
		{post, &linkspb.CreateRequest{}, []string{`{"max_clicks":null}`}, []string{`{"expires_at":null,"title":null,"tags":null}`}},
		{patch, &linkspb.UpdateRequest{}, nil, []string{`{"utm":{"source":null}}`}},
		{patch, &limitspb.UpdatePolicyRequest{}, []string{`{"description":null}`}, nil},
		{put, &limitspb.AssignClientsRequest{}, []string{`{"effective_to":null}`}, []string{`{"effective_from":null}`}},
		{
			put, &filespb.FileSpace{},
			[]string{`{"cdn_url":null}`, `{"steps":null}`, `{"warnings":["a"],"public":null}`},
			[]string{`{"webhook_delivery":null}`, `{"warnings":["a"],"public":true}`},
		},
		{post, &activitypb.ActivityQuestion{}, []string{`{"event":""}`}, []string{`{"filters":[{"value":null}]}`}},
		{post, &limitspb.ReserveRequest{}, []string{`{"check":{"weight":null}}`}, []string{`{"check":{"api_key":null,"ip":"\ud83d"}}`}},
	} {
		for _, text := range slices.Concat(test.rejected, test.valid) {
			err := bodyDecoder{all.Types, test.method}.decodeRequest([]byte(text), proto.Clone(test.request))
			if want := slices.Contains(test.valid, text); (err == nil) != want {
				t.Errorf("%T %s: got error %v, want valid %v", test.request, text, err, want)
			}
		}
	}
}

func TestUndecodableItemDoesNotFailItsBatch(t *testing.T) {
	check := func(text string, m proto.Message, unreadable func() map[uint32]string, want ...uint32) {
		t.Helper()
		err := bodyDecoder{all.Types, http.MethodPost}.decodeRequest([]byte(text), m)
		if got := slices.Sorted(maps.Keys(unreadable())); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s: got the bad items %v and error %v, want %v", text, got, err, want)
		}
	}

	for _, bad := range []string{
		`null`, `7`, `NaN`, `-Infinity`, `[]`, `{"nope":1}`, `{"type":NaN}`, `{"type":1}`, `{"type":"\ud83d"}`, "{\"type\":\"\xff\"}",
	} {
		tasks := &queuespb.EnqueueBatchRequest{}
		check(`{"tasks":[{"payload":[1]}, `+bad+`, {"type":"NaN"}], "queue":"q"}`, tasks, tasks.GetUnreadable, 1)
		if len(tasks.Tasks) != 3 || string(tasks.Tasks[0].Payload) != "[1]" || tasks.Tasks[2].Type != "NaN" || tasks.Queue != "q" {
			t.Errorf("%s: got %v, want the other tasks unchanged", bad, tasks)
		}

		links := &linkspb.CreateBatchRequest{}
		check(`{"links":[`+bad+`,{}]}`, links, links.GetUnreadable, 0)

		links = &linkspb.CreateBatchRequest{}
		check(`{"unreadable":{"1":"x"},"links":[`+bad+`,{}]}`, links, links.GetUnreadable, 0)

		events := &suggestpb.SuggestEvents{}
		check(`{"events":[{},`+bad+`]}`, events, events.GetUnreadable, 1)

		bulk := &notificationspb.BulkRequest{}
		inSegment := func() map[uint32]string { return bulk.UserSegment.GetUnreadable() }
		check(`{"userSegment":{"user_list":["ann",`+bad+`,"\ud83d"]}}`, bulk, inSegment, 1, 2)
	}
}

func TestFaultOutsideTheItemsFailsTheBatch(t *testing.T) {
	for _, text := range []string{`{"tasks":[null]`, `{"tasks":[null],"nope":1}`, `{"tasks":[null],"queue":NaN}`, `{"tasks":{}}`} {
		if err := (bodyDecoder{all.Types, http.MethodPost}).decodeRequest([]byte(text), &queuespb.EnqueueBatchRequest{}); err == nil {
			t.Errorf("%s: got no error", text)
		}
	}
}
