package notifications

import (
	"encoding/binary"
	"slices"
	"strings"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// The keys of these tables begin with the row's hash slot. The trailing comments give the key layout, where USER is userKey(user id).
var (
	users         = message.Table[state.User, *state.User]{Prefix: 'u'}                 // USER
	notifications = message.Table[state.Notification, *state.Notification]{Prefix: 'n'} // USER, id
	logEntries    = message.Table[state.Empty, *state.Empty]{Prefix: 'l'}               // USER, inverted position, id
	inboxes       = message.Table[state.InboxHead, *state.InboxHead]{Prefix: 'h'}       // USER
	items         = message.Table[state.InboxEntry, *state.InboxEntry]{Prefix: 'i'}     // USER, number
	owners        = message.Table[state.Owner, *state.Owner]{Prefix: 'k'}               // userKey(hash of a device address)
	versions      = message.Table[pb.Template, *pb.Template]{Prefix: 'v'}               // userKey(template id), version
	openJobs      = message.Table[state.Job, *state.Job]{Prefix: 'b'}                   // id
	pages         = message.Table[state.Page, *state.Page]{Prefix: 'p'}                 // job, fingerprint, number

	endedJobs   = message.Table[state.Job, *state.Job]{Prefix: 'j', ExpiresAt: keptUntil[*state.Job]}             // id
	histories   = message.Table[state.History, *state.History]{Prefix: 'c', ExpiresAt: keptUntil[*state.History]} // USER
	digests     = message.Table[state.Digest, *state.Digest]{Prefix: 'g', ExpiresAt: keptUntil[*state.Digest]}    // USER, id
	erasures    = message.Table[state.Marker, *state.Marker]{Prefix: 'e', ExpiresAt: keptUntil[*state.Marker]}    // see erasureKey
	openDigests = message.Table[state.OpenDigest, *state.OpenDigest]{                                             // USER, hash of the plan
		Prefix: 'o', ExpiresAt: func(d *state.OpenDigest) fsm.Time { return fsm.Time(openDigestExpiry(d)) },
	}
)

// The keys of these tables do not begin with the row's hash slot; rowSlot derives it.
var (
	templates    = message.Table[pb.Template, *pb.Template]{Prefix: 't'} // id
	queueEntries = message.Table[state.Empty, *state.Empty]{Prefix: 'd'} // see queueEntry

	suppressions     = message.Table[state.Suppression, *state.Suppression]{Prefix: 'S'}       // scope, NUL, address, NUL, channel
	suppressionIndex = message.Table[state.Empty, *state.Empty]{Prefix: 'A'}                   // address, NUL, channel, NUL, scope
	recipients       = message.Table[state.RecipientEntry, *state.RecipientEntry]{Prefix: 'w'} // job, USER
)

// The rows of these tables belong to the shard as a whole and have no hash slot.
var (
	jobTotals  = message.Table[state.Totals, *state.Totals]{Prefix: 'y', ExpiresAt: keptUntil[*state.Totals]} // job
	dayTotals  = message.Table[state.Totals, *state.Totals]{Prefix: 's', ExpiresAt: keptUntil[*state.Totals]} // template, NUL, day
	tombstones = message.Table[state.Marker, *state.Marker]{Prefix: 'x', ExpiresAt: keptUntil[*state.Marker]} // job
)

func keptUntil[P interface{ GetKeepUntil() int64 }](row P) fsm.Time {
	return fsm.Time(row.GetKeepUntil())
}

// The sizes of ids in bytes.
const (
	JobIDSize          = 16
	notificationIDSize = JobIDSize + 8
)

// userKey returns a key that consists of the name's hash slot, the name and a NUL, so that users are stored in slot order.
func userKey(name string) string { return slotKey(routing.Slot(name)) + name + "\x00" }

// slotSize is the size of an encoded hash slot, in bytes.
const slotSize = 2

// userOfKey is the inverse of userKey.
func userOfKey(key string) string { return strings.TrimSuffix(key[min(slotSize, len(key)):], "\x00") }

// erasureKey returns the key of an erased user's tombstone, which must not contain the user's id.
func erasureKey(user string) string {
	return slotKey(routing.Slot(user)) + numberKey(xxh3.HashString(user))
}

func slotKey(slot uint16) string { return string([]byte{byte(slot >> 8), byte(slot)}) }

func numberKey(n uint64) string { return string(binary.BigEndian.AppendUint64(nil, n)) }

// notificationID returns the id of the notifications that one run of a job creates. The ids of later runs sort first.
func notificationID(job []byte, run uint64) []byte {
	return binary.BigEndian.AppendUint64(append([]byte(nil), job...), ^run)
}

// JobOf returns the id of the job of a notification.
func JobOf(notification []byte) []byte { return notification[:min(JobIDSize, len(notification))] }

// JobSlot returns the slot of a job.
func JobSlot(id []byte) uint16 {
	if len(id) < 2 {
		return 0
	}
	return binary.BigEndian.Uint16(id)
}

func notificationKey(n *state.Notification) string { return userKey(n.User) + string(n.Id) }

// logKey returns the key of n's entry in its user's notification log. The position is inverted so that newer entries sort first.
func logKey(n *state.Notification) string {
	return userKey(n.User) + numberKey(^n.Position) + string(n.Id)
}

// expireAt schedules a call to sweep for a row.
func expireAt(tx *fsm.Tx, prefix byte, key string, at int64) {
	tx.ExpireAt(append([]byte{prefix}, key...), fsm.Time(at))
}

// cancelExpiry undoes expireAt.
func cancelExpiry(tx *fsm.Tx, prefix byte, key string, at int64) {
	tx.CancelExpiry(append([]byte{prefix}, key...), fsm.Time(at))
}

// keysOf returns up to limit keys of a table that have the given prefix and are at least prefix+from. It strips the prefix.
func keysOf(r message.Reader, table byte, prefix, from string, limit int) (keys []string, err error) {
	fullPrefix := append([]byte{table}, prefix...)
	err = message.EachRaw(r, slices.Concat(fullPrefix, []byte(from)), kv.PrefixEnd(fullPrefix), func(key, _ []byte) (bool, error) {
		keys = append(keys, string(key[len(fullPrefix):]))
		return len(keys) < limit, nil
	})
	return keys, err
}
