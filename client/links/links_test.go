package links

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/api/apierror"
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const testURL = "https://example.com/"

func testRules() ([]Rule, []*linkspb.Rule) {
	return []Rule{{Device: IOS, Country: "CH", Language: "de", LongURL: testURL + "ios"}},
		[]*linkspb.Rule{{Device: "ios", Country: "CH", Language: "de", LongUrl: testURL + "ios"}}
}

func testUTM() (UTM, *linkspb.UTM) {
	return UTM{Source: "a", Medium: "b", Campaign: "c", Term: "d", Content: "e"},
		&linkspb.UTM{Source: "a", Medium: "b", Campaign: "c", Term: "d", Content: "e"}
}

func TestCreateOptionsBecomeTheRequest(t *testing.T) {
	rules, protoRules := testRules()
	utm, protoUTM := testUTM()
	expiry := time.Unix(1000, 0)

	for name, tt := range map[string]struct {
		opts *CreateOptions
		want *linkspb.CreateRequest
	}{
		"nil":  {want: &linkspb.CreateRequest{LongUrl: testURL}},
		"zero": {opts: &CreateOptions{}, want: &linkspb.CreateRequest{LongUrl: testURL}},
		"all": {
			opts: &CreateOptions{
				Alias: "code", CodeLength: 5, Domain: "go.example", UserID: "ann", Title: "title", Tags: []string{"tag"},
				ExpiresAt: expiry, MaxClicks: 3, Password: "secret", Inactive: true,
				RedirectStatus: 301, Rules: rules, ForwardQuery: true, UTM: utm, Reuse: true,
			},
			want: &linkspb.CreateRequest{
				LongUrl: testURL, Alias: "code", CodeLength: 5, Domain: "go.example", UserId: "ann", Title: "title", Tags: []string{"tag"},
				ExpiresAt: timestamppb.New(expiry), MaxClicks: new(uint32(3)), Password: "secret", Active: new(false),
				RedirectStatus: 301, Rules: protoRules, ForwardQuery: true, Utm: protoUTM, Reuse: true,
			},
		},
	} {
		if got, err := tt.opts.request(testURL); err != nil || !proto.Equal(got, tt.want) {
			t.Errorf("%s: got %v, %v, want %v", name, got, err, tt.want)
		}
	}
}

func TestUpdateOptionsKeepSetOrRemoveFields(t *testing.T) {
	rules, protoRules := testRules()
	utm, protoUTM := testUTM()
	expiry := time.Unix(1000, 0)

	for name, tt := range map[string]struct {
		opts UpdateOptions
		want *linkspb.UpdateRequest
	}{
		"keep": {want: &linkspb.UpdateRequest{ShortCode: "code"}},
		"set": {
			opts: UpdateOptions{
				Domain: "go.example", LongURL: testURL, Alias: "new", UserID: new("ann"), Title: new("title"),
				Tags: []string{"tag"}, ExpiresAt: &expiry, MaxClicks: new(3), Password: "secret",
				Active: new(false), RedirectStatus: 301, Rules: rules, ForwardQuery: new(false), UTM: &utm,
			},
			want: &linkspb.UpdateRequest{
				ShortCode: "code", Domain: "go.example", LongUrl: new(testURL), Alias: new("new"), UserId: new("ann"), Title: new("title"),
				Tags: []string{"tag"}, ExpiresAt: timestamppb.New(expiry), MaxClicks: new(uint32(3)), Password: new("secret"),
				Active: new(false), RedirectStatus: new(uint32(301)), Rules: protoRules, ForwardQuery: new(false), Utm: protoUTM,
			},
		},
		"remove": {
			opts: UpdateOptions{
				UserID: new(""), Title: new(""), Tags: []string{}, ExpiresAt: new(time.Time{}),
				MaxClicks: new(0), RemovePassword: true, Rules: []Rule{}, UTM: &UTM{},
			},
			want: &linkspb.UpdateRequest{
				ShortCode: "code",
				Clear:     []string{"user_id", "title", "tags", "expires_at", "max_clicks", "password", "rules", "utm"},
			},
		},
	} {
		if got, err := tt.opts.request("code"); err != nil || !proto.Equal(got, tt.want) {
			t.Errorf("%s: got %v, %v, want %v", name, got, err, tt.want)
		}
	}
}

// As a uint32, -1 would allow four billion clicks.
func TestNegativeClickLimitIsRejected(t *testing.T) {
	if _, err := (&CreateOptions{MaxClicks: -1}).request(testURL); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("create: got %v, want an ErrInvalid", err)
	}
	if _, err := (UpdateOptions{MaxClicks: new(-1)}).request("code"); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("update: got %v, want an ErrInvalid", err)
	}
}

func TestLinkHasTheFieldsOfTheResponse(t *testing.T) {
	rules, protoRules := testRules()
	utm, protoUTM := testUTM()
	at := func(second int64) time.Time { return time.Unix(second, 0).UTC() }

	got := linkFromProto(&linkspb.Link{
		ShortCode: "code", Domain: "go.example", ShortUrl: "https://go.example/code", LongUrl: testURL,
		UserId: "ann", Title: "title", Tags: []string{"tag"}, MaxClicks: new(uint32(3)), Clicks: 2,
		CreatedAt: timestamppb.New(at(1)), UpdatedAt: timestamppb.New(at(2)), ExpiresAt: timestamppb.New(at(3)),
		Expired: true, Active: new(true), TakedownReason: "abuse", Blocked: "loop",
		HasPassword: true, RedirectStatus: 301, Rules: protoRules, ForwardQuery: true, Utm: protoUTM,
	})
	want := &Link{
		ShortCode: "code", Domain: "go.example", ShortURL: "https://go.example/code", LongURL: testURL,
		UserID: "ann", Title: "title", Tags: []string{"tag"}, MaxClicks: 3, Clicks: 2,
		CreatedAt: at(1), UpdatedAt: at(2), ExpiresAt: at(3),
		Expired: true, Active: true, TakedownReason: "abuse", Blocked: "loop",
		HasPassword: true, RedirectStatus: 301, Rules: rules, ForwardQuery: true, UTM: utm,
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestStatsSeriesKeepsTheOffsetOfItsTimeZone(t *testing.T) {
	const start = "2026-03-01T00:00:00+09:00"
	got, err := statsFromProto(&linkspb.StatsResponse{Series: []*linkspb.StatsPoint{{Start: start, Clicks: 2}}})
	if err != nil {
		t.Fatal(err)
	}

	if p := got.Series[0]; p.Start.Format(time.RFC3339) != start || p.Clicks != 2 || !got.KeptFrom.IsZero() {
		t.Errorf("got %+v, want 2 clicks from %s and no KeptFrom", got, start)
	}
}

func TestBatchErrorsMatchTheErrorsOfCalls(t *testing.T) {
	for reason, want := range map[string]error{
		"CONFLICT":        conn.ErrConflict,
		"DISK_FULL":       conn.ErrExhausted,
		"OVERLOADED":      conn.ErrUnavailable,
		"OUTCOME_UNKNOWN": conn.ErrOutcomeUnknown,
		"INTERNAL":        conn.ErrInternal,
		"FROM_THE_FUTURE": conn.ErrOutcomeUnknown,
	} {
		err := problemError(&linkspb.Problem{Reason: reason})
		if got, ok := errors.AsType[*apierror.Error](err); !ok || got.Reason != reason || !errors.Is(err, want) {
			t.Errorf("%s: got %#v, want that reason and %v", reason, err, want)
		}
	}
}
