package notifications

import (
	"errors"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// An entry of the suppression list is stored in the hash slot of its address. Its key begins with its scope, so that a tenant's
// entries form a key range that can be listed. A secondary index in the same slot finds the entries of an address.

// The reasons of suppressions, besides ReasonBounced and ReasonGone. These values are stored, and are part of the API.
const (
	ReasonComplained   = "complained"
	ReasonUnsubscribed = "unsubscribed"
	ReasonStopped      = "stopped"
	ReasonManual       = "manual"
)

// AllUsers is the scope of a suppression that applies to every user.
const AllUsers = "*"

// DevicePrefix starts the normalized address of a device. The rest is the address of its Claim.
const DevicePrefix = "sha256:"

// maxEntriesPerLookup limits the result of one lookup. It is above the number of entries that can apply to one user, because a user id
// has at most 256 prefixes, and an address at most two channels.
const maxEntriesPerLookup = 1000

// AddressSlot returns the hash slot of a normalized address. For a device, it is also the slot of the row that records its owner.
func AddressSlot(address string) uint16 {
	return routing.Slot(strings.TrimPrefix(address, DevicePrefix))
}

// BlocksMandatory reports whether a suppression also blocks the messages of mandatory templates. Someone who has complained about a
// newsletter can still receive mail, and still needs password resets.
func BlocksMandatory(e *state.Suppression) bool {
	return e.Reason != ReasonComplained && e.Reason != ReasonUnsubscribed
}

// ScopeFor returns the broadest of the grant patterns that match user, or user itself if none does. No patterns mean AllUsers.
func ScopeFor(patterns []string, user string) string {
	if len(patterns) == 0 {
		return AllUsers
	}

	scope := user
	for _, p := range patterns {
		if pattern.Allows([]string{p}, strings.TrimSuffix(scope, "*")) && strings.HasSuffix(p, "*") {
			scope = p
		}
	}
	return scope
}

// LiftGoneDevice returns the command that lifts the entries that providers have caused for a device's normalized address. If user
// is not empty, it lifts only those that apply to this user.
func LiftGoneDevice(address, user string) *state.Lift {
	return &state.Lift{Lookup: &state.SuppressionLookup{Address: address, Recipient: user}, Reason: ReasonGone}
}

func suppressionKey(e *state.Suppression) string {
	return e.Scope + "\x00" + e.Address + "\x00" + e.Channel
}

func suppressionIndexKey(e *state.Suppression) string {
	return e.Address + "\x00" + e.Channel + "\x00" + e.Scope
}

// parseSuppressionKey returns the scope, address and channel in a key of either table, including its prefix.
func parseSuppressionKey(key []byte) (*state.Suppression, bool) {
	parts := strings.Split(string(key[1:]), "\x00")
	switch {
	case len(parts) != 3:
		return nil, false
	case key[0] == suppressions.Prefix:
		return &state.Suppression{Scope: parts[0], Address: parts[1], Channel: parts[2]}, true
	}
	return &state.Suppression{Address: parts[0], Channel: parts[1], Scope: parts[2]}, true
}

// suppress adds an entry, and returns the stored one. An existing entry keeps its reason and time, unless the new one outranks it.
func suppress(tx *fsm.Tx, e *state.Suppression) (*state.Suppression, error) {
	old, err := suppressions.GetNoCopy(tx, suppressionKey(e))
	if err != nil {
		return nil, err
	}
	if old != nil && rankOf(old) >= rankOf(e) {
		return old, nil
	}

	suppressions.PutNoCopy(tx, suppressionKey(e), e)
	suppressionIndex.PutNoCopy(tx, suppressionIndexKey(e), &state.Empty{})
	return e, nil
}

// rankOf orders the entries that can have the same key by how much they block. A dead device ranks lowest, because its next registration
// lifts the entry, and that must not undo a person's decision.
func rankOf(e *state.Suppression) int {
	switch {
	case e.Reason == ReasonGone && strings.HasPrefix(e.Address, DevicePrefix):
		return 0
	case !BlocksMandatory(e):
		return 1
	}
	return 2
}

func importSuppressions(tx *fsm.Tx, req *state.Suppressions) (*state.Empty, error) {
	for _, e := range req.Entries {
		if _, err := suppress(tx, e); err != nil {
			return nil, err
		}
	}
	return &state.Empty{}, nil
}

var errCorruptSuppressions = errors.Join(fsm.ErrCorrupt, errors.New("the suppression list does not match its index"))

// lookUp returns up to maxEntriesPerLookup entries that a lookup selects. The caller must not modify them.
func lookUp(r message.Reader, l *state.SuppressionLookup) ([]*state.Suppression, error) {
	var keys []string
	prefix := slices.Concat([]byte{suppressionIndex.Prefix}, []byte(l.GetAddress()), []byte{0})
	err := message.EachRaw(r, prefix, kv.PrefixEnd(prefix), func(key, _ []byte) (bool, error) {
		e, ok := parseSuppressionKey(key)
		if !ok {
			return false, errCorruptSuppressions
		}

		applies := l.GetRecipient() == "" || pattern.Allows([]string{e.Scope}, l.Recipient)
		if applies && pattern.Allows(l.GetOwners(), e.Scope) {
			keys = append(keys, suppressionKey(e))
		}
		return len(keys) < maxEntriesPerLookup, nil
	})
	if err != nil {
		return nil, err
	}

	var entries []*state.Suppression
	for _, key := range keys {
		e, err := suppressions.GetNoCopy(r, key)
		if err != nil {
			return nil, err
		}
		if e == nil {
			return nil, errCorruptSuppressions
		}
		entries = append(entries, e)
	}
	return entries, nil
}

func findSuppressions(v *fsm.View, req *state.FindSuppressions) (*state.FoundSuppressions, error) {
	found := &state.FoundSuppressions{}
	for _, l := range req.Lookups {
		entries, err := lookUp(v, l)
		if err != nil {
			return nil, err
		}
		found.Results = append(found.Results, &state.Suppressions{Entries: entries})
	}
	return found, nil
}

// lift deletes the entries of an address that match the request.
func lift(tx *fsm.Tx, req *state.Lift) (*state.Lifted, error) {
	entries, err := lookUp(tx, req.Lookup)
	if err != nil {
		return nil, err
	}

	result := &state.Lifted{}
	for _, e := range entries {
		if matchesFilter(req.Channel, e.Channel) && matchesFilter(req.Scope, e.Scope) && matchesFilter(req.Reason, e.Reason) {
			suppressions.Delete(tx, suppressionKey(e))
			suppressionIndex.Delete(tx, suppressionIndexKey(e))
			result.Count++
		}
	}
	return result, nil
}

// matchesFilter reports whether value equals an optional filter. The empty filter matches everything.
func matchesFilter(filter, value string) bool { return filter == "" || filter == value }

// checkSuppressions checks that the index contains exactly the entries of the suppression list.
func checkSuppressions(v *fsm.View) error {
	count := 0
	err := suppressions.Walk(v, func(_ string, e *state.Suppression) error {
		count++
		if row, err := suppressionIndex.GetNoCopy(v, suppressionIndexKey(e)); row == nil {
			return errors.Join(err, errCorruptSuppressions)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return message.CheckCount(v, suppressionIndex.Prefix, count)
}
