package notifications

import (
	"testing"

	"google.golang.org/protobuf/proto"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestTemplateConfigSurvivesGetAndPut(t *testing.T) {
	want := &notificationspb.Template{}
	fake.FillMessage(want)
	template := templateOf(want)

	// The server sets these fields.
	want.Version = ""
	want.VariantBuckets = 0

	if got := template.request(template.ID); !proto.Equal(got, want) {
		t.Errorf("got {%v}, want {%v}", got, want)
	}
}

func TestProfileConfigSurvivesGetAndPut(t *testing.T) {
	want := &notificationspb.Recipient{}
	fake.FillMessage(want)
	profile := profileOf(want)

	// The server sets these fields.
	want.Suppressed = nil
	want.Devices = nil

	if got := profile.request(profile.UserID); !proto.Equal(got, want) {
		t.Errorf("got {%v}, want {%v}", got, want)
	}
}

func TestPreferenceSurvivesListAndPut(t *testing.T) {
	listed := &notificationspb.Preferences{}
	fake.FillMessage(listed)
	want := &notificationspb.Preference{}
	fake.FillMessage(want)

	if got := preferencesOf(listed)[0].message(); !proto.Equal(got, want) {
		t.Errorf("got {%v}, want {%v}", got, want)
	}
}

func TestPreferenceChangesOnlyWhatItSets(t *testing.T) {
	if m := (Preference{Enabled: new(false)}).message(); m.Settings != nil {
		t.Errorf("an opt-out: got {%v}, which clears the cap and the quiet hours", m)
	}
	if m := (Preference{FrequencyCap: 0}).message(); m.Settings == nil {
		t.Errorf("a cap of 0: got {%v}, which deletes an opt-out", m)
	}
}
