package suggest

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// stubAPI accepts every request. Like a node that predates read-only tickets, it ignores that field.
type stubAPI struct{ suggestpb.SuggestClient }

func (stubAPI) CreateTicket(context.Context, *suggestpb.SuggestTicketRequest, ...grpc.CallOption) (*suggestpb.SuggestTicket, error) {
	return &suggestpb.SuggestTicket{Ticket: "can write"}, nil
}

// PutPhrases rejects the phrases that have no text.
func (stubAPI) PutPhrases(_ context.Context, req *suggestpb.SuggestPhrases, _ ...grpc.CallOption) (*suggestpb.StoredSuggestPhrases, error) {
	if len(req.Phrases) > suggestpb.MaxBatch {
		return nil, conn.ErrInvalid
	}

	resp := &suggestpb.StoredSuggestPhrases{}
	for i, p := range req.Phrases {
		if p.Text == "" {
			resp.Rejected = append(resp.Rejected, &suggestpb.RejectedSuggestPhrase{Number: uint32(i + 1), Reason: "empty"})
		} else {
			resp.Stored++
		}
	}
	return resp, nil
}

func TestIndexConfigSurvivesGetAndPut(t *testing.T) {
	profile := &suggestpb.SuggestProfile{Name: "calm", Share: new(2.0), Trending: new(0.0), Personal: new(3.0)}
	stored := &suggestpb.SuggestIndex{
		Index:      "shop",
		Language:   new("de"),
		Public:     new(false),
		MinUsers:   new(uint32(5)),
		MaxStale:   new(1.5),
		Profiles:   []*suggestpb.SuggestProfile{profile},
		SearchUrl:  new("https://example.com/?q={searchTerms}"),
		QuotaBytes: new(int64(0)),
		Revision:   new(uint32(7)),
	}
	fake.RequireAllFields(t, profile)
	fake.RequireAllFields(t, stored, "clear")

	info := indexFromProto(stored)
	got, err := info.toProto(info.Name)
	if err != nil {
		t.Fatal(err)
	}

	got.Revision = &info.Revision
	if !proto.Equal(got, stored) {
		t.Errorf("got %v, want %v", got, stored)
	}
}

func TestIndexConfigSendsOnlyTheGivenSettings(t *testing.T) {
	for name, tt := range map[string]struct {
		cfg  IndexConfig
		want *suggestpb.SuggestIndex
	}{
		"nothing":     {cfg: IndexConfig{}, want: &suggestpb.SuggestIndex{Index: "shop"}},
		"no profiles": {cfg: IndexConfig{Profiles: []Profile{}}, want: &suggestpb.SuggestIndex{Index: "shop", Clear: []string{"profiles"}}},
	} {
		if got, err := tt.cfg.toProto("shop"); err != nil || !proto.Equal(got, tt.want) {
			t.Errorf("%s: got %v, %v, want %v", name, got, err, tt.want)
		}
	}
}

func TestRuleConfigSurvivesGetAndPut(t *testing.T) {
	stored := &suggestpb.SuggestRule{
		Index:  "shop",
		Name:   "launch",
		Action: suggestpb.Pin,
		Words:  []string{"word"},
		Prefix: "mac",
		Text:   "MacBook",
		Factor: 0.5,
		From:   &timestamppb.Timestamp{Seconds: 1000},
		Until:  &timestamppb.Timestamp{Seconds: 2000},
	}
	fake.RequireAllFields(t, stored)

	rule := ruleFromProto(stored)
	if got := rule.toProto("shop", rule.Name); !proto.Equal(got, stored) {
		t.Errorf("got %v, want %v", got, stored)
	}
}

func TestPutLocatesRejectedPhrasesAcrossRequests(t *testing.T) {
	phrases := slices.Repeat([]Phrase{{Text: "lamp"}}, suggestpb.MaxBatch+5)
	phrases[0].Text = ""
	phrases[suggestpb.MaxBatch+2].Text = ""

	got, err := (&Index{api: stubAPI{}}).Put(t.Context(), phrases...)
	want := []RejectedPhrase{{Index: 0, Reason: "empty"}, {Index: suggestpb.MaxBatch + 2, Reason: "empty"}}
	if err != nil || got.Stored != len(phrases)-2 || !slices.Equal(got.Rejected, want) {
		t.Errorf("got %+v, %v, want all stored except %v", got, err, want)
	}
}

func TestReportMarksEventsThatCannotBeEncoded(t *testing.T) {
	req := reportRequest("shop", []Event{{Text: "\xff"}, {Type: Clicked, Text: "lamp", Position: 2}, {Text: "lamp", Position: -1}})
	if _, err := proto.Marshal(req); err != nil {
		t.Fatal(err)
	}

	if len(req.Unreadable) != 2 || req.Unreadable[1] != "" || req.Events[1].Position != 2 {
		t.Errorf("got %v, want only the second event to be readable", req)
	}
}

func TestCreateTicketNeverWeakensTheOptions(t *testing.T) {
	index := &Index{api: stubAPI{}}
	if got, err := index.CreateTicket(t.Context(), "ann", nil); err != nil || got.Token == "" {
		t.Errorf("without options: got %v, %v, want a ticket", got, err)
	}
	if got, err := index.CreateTicket(t.Context(), "ann", &CreateTicketOptions{ReadOnly: true}); !errors.Is(err, conn.ErrUnavailable) {
		t.Errorf("read-only from an old node: got %v, %v, want an ErrUnavailable", got, err)
	}
	if got, err := index.CreateTicket(t.Context(), "ann", &CreateTicketOptions{TTL: -time.Millisecond}); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("a negative TTL: got %v, %v, want an ErrInvalid", got, err)
	}
}
