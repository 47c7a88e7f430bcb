package notifications

import (
	"fmt"
	"testing"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// Jobs and templates from below DigestKeyLevel have no variant buckets, and chose a variant by the hash modulo the sum of the weights.
func TestUsersOfOlderJobsKeepTheirVariants(t *testing.T) {
	stored := &state.Plan{Template: "t", Variants: []*state.Variant{{Name: "a", Weight: 30}, {Name: "b", Weight: 70}}}
	rescaled := &state.Plan{Template: "t", Variants: []*state.Variant{{Name: "a", Weight: 3}, {Name: "b", Weight: 7}}, VariantBuckets: 100}

	for i := range 1000 {
		user := fmt.Sprint("user", i)
		want := "b"
		if xxh3.HashString("t\x00"+user)%100 < 30 {
			want = "a"
		}

		for _, plan := range []*state.Plan{stored, rescaled} {
			if got := VariantOf(plan, user).Name; got != want {
				t.Fatalf("%s with {%v}: got variant %s, want %s", user, plan, got, want)
			}
		}
	}
}

func TestOlderLogEntriesReplaceWholePreferences(t *testing.T) {
	for level, wantEnabled := range map[int]bool{DigestKeyLevel - 1: true, DigestKeyLevel: false} {
		c := messagetest.NewCluster(t, Type(), 1)
		c[0].Level = level

		var u *state.User
		for _, p := range []*pb.Preference{{Enabled: new(false)}, {Settings: &pb.PreferenceSettings{FrequencyCap: 3}}} {
			p.Category = pb.Any
			p.Channel = pb.Any
			u = mustDo[state.User](t, c, OpPutPreferences, &state.PutPreferences{User: "ann", Preferences: []*pb.Preference{p}})
		}

		if got := Enabled(u, "news", pb.Email); got != wantEnabled {
			t.Errorf("level %d: got enabled %v, want %v", level, got, wantEnabled)
		}
	}
}
