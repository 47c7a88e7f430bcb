package activity

import (
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestProjectConfigSurvivesGetAndPut(t *testing.T) {
	want := &activitypb.ActivityProject{}
	fake.FillMessage(want)
	info := projectInfoOf(want)

	// These fields are not settings.
	want.WriteKey = ""
	want.NewWriteKey = false
	want.DropNoProperties = false
	want.Revision = nil
	want.Clear = nil

	got, err := info.request(info.Name)
	if err != nil || !proto.Equal(got, want) {
		t.Errorf("got {%v} and %v, want {%v}", got, err, want)
	}
}

func TestRetentionMustBeWholeDays(t *testing.T) {
	if _, err := (ProjectConfig{Retention: new(time.Hour)}).request("p"); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestPutProjectEmptiesEmptyListAndKeepsNilList(t *testing.T) {
	for _, list := range [][]string{nil, {}} {
		req, err := ProjectConfig{DropProperties: list}.request("p")
		if want := (&activitypb.ActivityProject{Project: "p", DropNoProperties: list != nil}); err != nil || !proto.Equal(req, want) {
			t.Errorf("%#v: got {%v} and %v, want {%v}", list, req, err, want)
		}
	}
}
