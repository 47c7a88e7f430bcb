package notifications

import (
	"cmp"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// MaxPreferences is the maximum number of preferences per user. Opt-outs through an unsubscribe link are exempt.
const MaxPreferences = 200

// maxOwnPreferences is the lower maximum for changes with a ticket. It leaves room for the operator to add frequency caps.
const maxOwnPreferences = MaxPreferences / 2

// putPreferences updates the preferences that have the same category and channel as those in the request. A preference with
// neither Enabled nor Settings deletes the stored one.
func putPreferences(tx *fsm.Tx, req *state.PutPreferences) (*state.User, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	if req.ByUser {
		if err := rejectIfErased(tx, u, req.Preferences); err != nil {
			return nil, err
		}
	}

	list := slices.Clone(u.Preferences)
	for _, p := range req.Preferences {
		same := func(old *pb.Preference) bool { return old.Category == p.Category && old.Channel == p.Channel }
		var stored *pb.Preference
		if i := slices.IndexFunc(list, same); i >= 0 {
			stored = list[i]
		}

		if tx.Level() >= DigestKeyLevel {
			keepAbsentFields(p, stored)
		} else if req.OptOut && stored != nil {
			p.Settings = stored.Settings
		}

		if req.ByUser {
			if err := keepCap(p, stored); err != nil {
				return nil, err
			}
		}

		list = slices.DeleteFunc(list, same)
		if p.Enabled != nil || p.Settings != nil {
			list = append(list, p)
		}
	}

	limit := MaxPreferences
	if req.ByUser {
		limit = maxOwnPreferences
	}
	if len(list) > max(limit, len(u.Preferences)) && !req.OptOut {
		return nil, fsm.Errorf(fsm.Conflict, "the user would have %d preferences, the maximum is %d: remove some, or use *", len(list), limit)
	}

	u.Preferences = list
	storeUser(tx, u)
	return u, nil
}

// keepAbsentFields completes a partial update from the stored preference, which may be nil. Setting a cap must not undo an opt-out,
// nor the reverse. Empty Settings clear the stored ones.
func keepAbsentFields(update, stored *pb.Preference) {
	isRemoval := update.Enabled == nil && update.Settings == nil
	if stored != nil && !isRemoval {
		update.Enabled = cmp.Or(update.Enabled, stored.Enabled)
		update.Settings = cmp.Or(update.Settings, stored.Settings)
	}

	if update.Settings.SizeVT() == 0 {
		update.Settings = nil
	}
}

// keepCap copies the frequency cap of the stored preference, which may be nil, into an update by a ticket. A user cannot even add a cap,
// because a more specific cap exempts its messages from a more general one.
func keepCap(update, stored *pb.Preference) error {
	limit := stored.GetSettings().GetFrequencyCap()
	if given := update.Settings.GetFrequencyCap(); given != 0 && given != limit {
		return fsm.Errorf(fsm.Conflict, "a ticket cannot change a frequency_cap: leave it out, or set it from your service")
	}

	if limit != 0 {
		update.Settings = cmp.Or(update.Settings, &pb.PreferenceSettings{})
		update.Settings.FrequencyCap = limit
	}
	return nil
}

// rejectIfErased returns an error if a ticket's changes would make an erased user a member of segments again. A ticket can outlive the
// erasure of its user, but not the tombstone.
func rejectIfErased(tx *fsm.Tx, u *state.User, changes []*pb.Preference) error {
	tombstone, err := erasures.GetNoCopy(tx, erasureKey(u.Id))
	if err != nil {
		return err
	}
	if tombstone != nil && !IsKnown(u) && IsKnown(&state.User{Preferences: changes}) {
		return fsm.Errorf(fsm.Conflict, "the user was erased: a ticket can only opt out until the user has a profile again")
	}
	return nil
}

// preferenceFor returns the most specific matching preference for which defines returns true, or nil.
func preferenceFor(u *state.User, category, channel string, defines func(*pb.Preference) bool) *pb.Preference {
	for _, want := range [][2]string{{category, channel}, {category, pb.Any}, {pb.Any, channel}, {pb.Any, pb.Any}} {
		for _, p := range u.Preferences {
			if p.Category == want[0] && p.Channel == want[1] && defines(p) {
				return p
			}
		}
	}
	return nil
}

// Enabled reports whether a user accepts a category on a channel.
func Enabled(u *state.User, category, channel string) bool {
	p := preferenceFor(u, category, channel, func(p *pb.Preference) bool { return p.Enabled != nil })
	return p == nil || *p.Enabled
}

// QuietHours returns the quiet hours that apply to a plan on a channel, or empty strings if there are none.
func QuietHours(u *state.User, plan *state.Plan, channel string) (start, end string) {
	if plan.Mandatory || plan.Priority == pb.Critical {
		return "", ""
	}
	p := preferenceFor(u, plan.Category, channel, func(p *pb.Preference) bool { return p.Settings.GetQuietHoursStart() != "" })
	return p.GetSettings().GetQuietHoursStart(), p.GetSettings().GetQuietHoursEnd()
}
