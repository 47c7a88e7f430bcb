package shards

import (
	"context"
	"encoding/hex"
	"errors"
	"regexp"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
)

// HasSuppressionList reports whether all nodes support the suppression list.
func HasSuppressionList(n serve.Node) bool { return serve.AllHaveLevel(n, fsm.SuppressionLevel) }

var (
	phoneNumber   = regexp.MustCompile(`^\+[1-9][0-9]{2,14}$`)
	deviceAddress = regexp.MustCompile(`^` + machine.DevicePrefix + `[0-9a-f]{64}$`)

	phoneSeparators = strings.NewReplacer(" ", "", "-", "", ".", "", "(", "", ")", "")
)

// IsPhoneNumber reports whether number is in E.164 format.
func IsPhoneNumber(number string) bool { return phoneNumber.MatchString(number) }

// DeviceAddress returns the normalized address of a stored token or endpoint. It is a hash, because the API never reveals tokens.
func DeviceAddress(token string) string { return machine.DevicePrefix + AddressKey(token) }

// Normalize returns the form in which the suppression list stores an address, so that all its spellings have the same entries.
func Normalize(channelName, address string) (string, error) {
	address = strings.TrimSpace(address)
	switch channelName {
	case pb.Email:
		// RFC 5321 allows a case-sensitive local part, but mail services do not tell such addresses apart.
		ascii, err := channel.MailAddress(address)
		return strings.ToLower(ascii), err
	case pb.SMS, pb.Voice:
		number := phoneSeparators.Replace(address)
		if !IsPhoneNumber(number) {
			return "", errors.New("use + and the digits with the country code, such as +4930123456")
		}
		return number, nil
	}

	if deviceAddress.MatchString(address) {
		return address, nil
	}
	if _, err := hex.DecodeString(address); err == nil { // APNs tokens are registered in lower case
		address = strings.ToLower(address)
	}
	return DeviceAddress(address), nil
}

// AddressesOf returns a user's normalized addresses on a channel. Only push can have several: one for each active device.
func AddressesOf(u *state.User, channelName string) (addresses []string) {
	if channelName == pb.Push {
		for _, d := range u.Devices {
			if d.Active {
				addresses = append(addresses, DeviceAddress(d.Address))
			}
		}
		return addresses
	}

	stored := machine.AddressOf(u.Profile, channelName)
	if stored == "" {
		return nil
	}

	// An invalid address cannot be on the list, and cannot be sent to either.
	if address, err := Normalize(channelName, stored); err == nil {
		addresses = append(addresses, address)
	}
	return addresses
}

// BlockerOf returns the entry that blocks a plan's messages to a normalized address on a channel, or nil.
func BlockerOf(entries []*state.Suppression, address string, plan *state.Plan, channelName string) *state.Suppression {
	i := slices.IndexFunc(entries, func(e *state.Suppression) bool {
		return e.Address == address && e.Channel == channelName && (!plan.Mandatory || machine.BlocksMandatory(e))
	})
	if i < 0 {
		return nil
	}
	return entries[i]
}

// Blocker returns one of the entries that block a plan's messages to a user on a channel, if all of the user's addresses on that
// channel are blocked. Otherwise it returns nil.
func Blocker(entries []*state.Suppression, u *state.User, plan *state.Plan, channelName string) (blocker *state.Suppression) {
	for _, address := range AddressesOf(u, channelName) {
		if blocker = BlockerOf(entries, address, plan, channelName); blocker == nil {
			break
		}
	}
	return blocker
}

// Lookup is a query of the suppression list for one address, and its result.
type Lookup struct {
	Query   *state.SuppressionLookup
	Entries []*state.Suppression
}

// Slot returns the hash slot of the lookup's address.
func (l *Lookup) Slot() uint16 { return machine.AddressSlot(l.Query.Address) }

// LookUp sets the Entries of all lookups, with one linearizable read for each shard.
func LookUp(ctx context.Context, n serve.Node, lookups []*Lookup) error {
	return serve.BySlot(ctx, n, lookups, (*Lookup).Slot, func(ctx context.Context, shard uint32, part []*Lookup) error {
		return LookUpInShard(ctx, n, shard, part)
	})
}

// LookUpInShard is like LookUp for addresses that belong to one shard.
func LookUpInShard(ctx context.Context, n serve.Node, shard uint32, lookups []*Lookup) error {
	// A page of push deliveries can have thousands of addresses, which would not fit in one frame.
	const maxPerQuery = 256
	for part := range slices.Chunk(lookups, maxPerQuery) {
		req := &state.FindSuppressions{}
		for _, l := range part {
			req.Lookups = append(req.Lookups, l.Query)
		}

		found, err := DoInShard[state.FoundSuppressions](ctx, n, shard, machine.OpFindSuppressions, req)
		if err != nil {
			return err
		}
		for i, result := range found.Results {
			part[i].Entries = result.Entries
		}
	}
	return nil
}

// NewSuppression returns an entry that is created now. It truncates detail. address must be normalized.
func NewSuppression(n serve.Node, address, channelName, scope, reason, detail string) *state.Suppression {
	return &state.Suppression{
		Address: address, Channel: channelName, Scope: scope, Reason: reason, Detail: TruncateDetail(detail), CreatedAt: serve.Now(n).UnixMilli(),
	}
}

// TruncateDetail returns as much of a human-readable detail as is stored.
func TruncateDetail(detail string) string {
	const maxBytes = 300
	return strings.ToValidUTF8(detail[:min(len(detail), maxBytes)], "")
}
