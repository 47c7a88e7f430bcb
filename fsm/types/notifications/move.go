package notifications

import (
	"encoding/binary"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// SlotsOf returns the hash slots that a request accesses. It returns false if the request applies to a whole shard.
func SlotsOf(request any) (fsm.SlotRange, bool) {
	ofName := func(name string) (fsm.SlotRange, bool) { return fsm.OneSlot(routing.Slot(name)), true }
	switch req := request.(type) {
	case interface{ GetUser() string }:
		return ofName(req.GetUser())
	case interface{ GetTarget() *state.Target }:
		return ofName(req.GetTarget().GetUser())
	case *state.PutTemplate:
		return ofName(req.Template.GetTemplateId())
	case *state.TemplateRef:
		return ofName(req.Id)
	case *state.Claim:
		return ofName(req.Address)
	case *state.Suppression:
		return fsm.OneSlot(AddressSlot(req.Address)), true
	case *state.Suppressions:
		return fsm.SlotsOf(req.Entries, func(e *state.Suppression) uint16 { return AddressSlot(e.Address) })
	case *state.FindSuppressions:
		return fsm.SlotsOf(req.Lookups, func(l *state.SuppressionLookup) uint16 { return AddressSlot(l.Address) })
	case *state.Lift:
		return fsm.OneSlot(AddressSlot(req.Lookup.GetAddress())), true
	case *state.FindRecipient:
		return fsm.OneSlot(uint16(req.Slot)), true
	case *state.CreateJob:
		return fsm.OneSlot(JobSlot(req.Job.GetId())), true
	case *state.FanOut:
		return fsm.SlotsOf(req.Users, routing.Slot)
	case *state.Resend:
		return fsm.SlotsOf(req.Notifications, UserSlot)
	case interface{ GetJob() []byte }:
		return fsm.OneSlot(JobSlot(req.GetJob())), true
	}

	return fsm.SlotRange{}, false
}

// touches implements fsm.Type.CallSlots.
func touches(_ uint8, request any) (fsm.SlotRange, bool) { return SlotsOf(request) }

// rowSlot implements fsm.Type.Slot. Totals and tombstones belong to the whole shard and have no slot.
func rowSlot(key, value []byte) (slot uint16, ok bool) {
	if len(key) == 0 {
		return 0, false
	}

	switch key[0] {
	case jobTotals.Prefix, dayTotals.Prefix, tombstones.Prefix:
		return 0, false
	case templates.Prefix:
		return templates.Slot(key, value)
	case suppressions.Prefix, suppressionIndex.Prefix:
		e, ok := parseSuppressionKey(key)
		return AddressSlot(e.GetAddress()), ok
	case queueEntries.Prefix:
		e, ok := parseEntry(string(key[1:]))
		return JobSlot([]byte(e.subject)), ok
	case recipients.Prefix:
		return recipientSlot(key[1:])
	}

	if len(key) < 3 {
		return 0, false
	}
	return binary.BigEndian.Uint16(key[1:]), true
}

// inherit copies the cancellation tombstones to the child shard of a split. The totals stay with the parent.
func inherit(key, value []byte) ([]byte, bool) {
	return value, len(key) > 0 && key[0] == tombstones.Prefix
}

// load implements fsm.Type.Load. It validates and stores a row that comes from another shard or from a backup.
func load(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	if len(key) < 2 {
		return message.ErrUnknownKey
	}

	k := string(key[1:])
	switch key[0] {
	case users.Prefix:
		return users.LoadIf(tx, key, value, func(u *state.User) bool { return k == userKey(u.Id) })
	case notifications.Prefix:
		return notifications.LoadIf(tx, key, value, func(n *state.Notification) bool { return isValidNotification(n) && k == notificationKey(n) })
	case suppressions.Prefix:
		return suppressions.LoadIf(tx, key, value, func(e *state.Suppression) bool { return k == suppressionKey(e) })
	case suppressionIndex.Prefix:
		_, ok := parseSuppressionKey(key)
		return suppressionIndex.LoadIf(tx, key, value, func(*state.Empty) bool { return ok })
	case openJobs.Prefix:
		return openJobs.LoadIf(tx, key, value, func(j *state.Job) bool { return isValidJob(j, k) && j.Due != 0 && len(j.Plan.Channels) > 0 })
	case endedJobs.Prefix:
		return endedJobs.LoadIf(tx, key, value, func(j *state.Job) bool { return isValidJob(j, k) && j.Due == 0 })
	case queueEntries.Prefix:
		_, ok := parseEntry(k)
		return queueEntries.LoadIf(tx, key, value, func(*state.Empty) bool { return ok })
	case recipients.Prefix:
		return recipients.LoadIf(tx, key, value, func(e *state.RecipientEntry) bool { return isValidRecipient(k, e) })
	case jobTotals.Prefix:
		return loadTotals(tx, jobTotals, from, k, value)
	case dayTotals.Prefix:
		return loadTotals(tx, dayTotals, from, k, value)
	}

	return message.LoadInto(tx, key, value,
		logEntries, inboxes, items, owners, templates, versions, pages, histories, digests, openDigests, tombstones, erasures)
}

// isValidNotification reports whether n has a plan, a well-formed id, and at least one delivery, each on a different known
// channel.
func isValidNotification(n *state.Notification) bool {
	channels := pb.Channels()
	for _, d := range n.Deliveries {
		i := slices.Index(channels, d.Channel)
		if i < 0 {
			return false
		}
		channels = slices.Delete(channels, i, i+1)
	}
	return n.Plan != nil && len(n.Id) == notificationIDSize && len(n.Deliveries) > 0
}

// MaxPages is the maximum number of pages (uploaded chunks) in a job's recipient list.
const MaxPages = 10_000

func isValidJob(j *state.Job, key string) bool {
	return j.Plan != nil && len(j.Id) == JobIDSize && key == string(j.Id) && j.Audience.GetPages() <= MaxPages
}

// loadTotals adds a source shard's totals to this shard's. If the source's rows are spread over several shards, only the shard
// for which from.OwnsFirstSlot is set adds the totals, so that they are counted once.
func loadTotals(tx *fsm.Tx, table message.Table[state.Totals, *state.Totals], from fsm.Origin, key string, value []byte) error {
	part, err := table.Decode(value)
	if err != nil || !from.OwnsFirstSlot {
		return err
	}

	sum, err := table.GetNoCopy(tx, key)
	if err != nil {
		return err
	}

	if sum != nil {
		MergeTotals(part, sum)
		part.KeepUntil = max(part.KeepUntil, sum.KeepUntil)
	}

	table.PutNoCopy(tx, key, part)
	return nil
}
