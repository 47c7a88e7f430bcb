package files

import (
	"errors"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestSpaceConfigSurvivesGetAndPut(t *testing.T) {
	want := &filespb.FileSpace{}
	fake.FillMessage(want)
	info := spaceInfoOf(want)
	info.WebhookSecret = want.WebhookSecret // never returned

	// These fields are not settings.
	want.Revision = nil
	want.Clear = nil
	want.WebhookDelivery = nil

	got, err := info.request(info.Name)
	if err != nil || !proto.Equal(got, want) {
		t.Errorf("got {%v} and %v, want {%v}", got, err, want)
	}
}

func TestTTLMustBeWholeDays(t *testing.T) {
	if _, err := (SpaceConfig{TTL: new(36 * time.Hour)}).request("s"); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestPutSpaceEmptiesEmptyListsAndKeepsNilLists(t *testing.T) {
	req, err := SpaceConfig{}.request("s")
	if err != nil || !proto.Equal(req, &filespb.FileSpace{Space: "s"}) {
		t.Errorf("nil lists: got {%v} and %v, want only the name", req, err)
	}

	req, err = SpaceConfig{ContentTypes: []string{}, Steps: []string{}, Images: []ImageSize{}}.request("s")
	if want := []string{"types", "steps", "images"}; err != nil || !slices.Equal(req.Clear, want) {
		t.Errorf("empty lists: got {%v} and %v, want to clear %v", req, err, want)
	}
}

func TestUpdateRemovesEmptyFieldsAndKeepsNilFields(t *testing.T) {
	if req := new(UpdateOptions).request("id"); !proto.Equal(req, &filespb.UpdateFileRequest{FileId: "id"}) {
		t.Errorf("nil fields: got {%v}, want only the id", req)
	}

	empty := &UpdateOptions{
		Tags:        []string{},
		Metadata:    map[string]string{},
		Readers:     []string{},
		ExpiresAt:   &time.Time{},
		RetainUntil: &time.Time{},
	}
	want := &filespb.UpdateFileRequest{FileId: "id", Clear: []string{"tags", "metadata", "readers", "expires_at", "retain_until"}}
	if req := empty.request("id"); !proto.Equal(req, want) {
		t.Errorf("empty fields: got {%v}, want {%v}", req, want)
	}
}
