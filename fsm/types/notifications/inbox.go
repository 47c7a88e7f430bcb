package notifications

import (
	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

const (
	// A new inbox numbers its items from the current time multiplied by idsPerMillisecond, so that it does not reuse the ids of an
	// expired or erased inbox.
	idsPerMillisecond = 1000
	// maxMarkedPerCommand and maxExpiredPerCommand limit how many items one command marks as read or expires.
	maxMarkedPerCommand, maxExpiredPerCommand = 500, 100
	// maxItemsScanned and maxBytesScanned limit what one query reads, including the items that its filters leave out.
	maxItemsScanned, maxBytesScanned = 10_000, 4 << 20
)

func itemKey(user string, id uint64) string { return user + numberKey(id) }

// countsAsUnread reports whether an item is included in InboxHead.Unread. item may be nil.
func countsAsUnread(item *state.InboxEntry) bool { return item != nil && !item.Read && !item.Archived }

// wakeStreams makes the streams of a user read the inbox again.
func wakeStreams(tx *fsm.Tx, user string) { tx.Emit(append([]byte{inboxEvent}, user...)) }

// announceChange gives an inbox a new revision and wakes its streams. The caller must store head.
func announceChange(tx *fsm.Tx, user string, head *state.InboxHead) {
	if tx.Level() >= ResendLevel {
		head.Revision++
		wakeStreams(tx, user)
	}
}

// addItem assigns the next id to item and appends it to the user's inbox.
func addItem(tx *fsm.Tx, user string, item *state.InboxEntry) error {
	key := userKey(user)
	now := int64(tx.Now())
	head, err := inboxes.GetNoCopy(tx, key)
	if err != nil {
		return err
	}

	if head == nil {
		first := uint64(now) * idsPerMillisecond
		head = &state.InboxHead{First: first, Last: first - 1, ReadTo: first - 1, SweepAt: now + Retention}
		expireAt(tx, inboxes.Prefix, key, head.SweepAt)
	}

	head.Last++
	head.Unread++
	item.Id = head.Last
	item.CreatedAt = now
	inboxes.PutNoCopy(tx, key, head)
	items.PutNoCopy(tx, itemKey(key, item.Id), item)
	wakeStreams(tx, user)
	return nil
}

// sweepInbox deletes the expired items of an inbox. It also deletes the head row once the inbox is empty.
func sweepInbox(tx *fsm.Tx, key string) error {
	head, err := inboxes.GetNoCopy(tx, key)
	now := int64(tx.Now())
	if err != nil || head == nil || head.SweepAt > now { // an erased inbox can leave its entry in the expiry index
		return err
	}

	head.SweepAt = now
	for expired := 0; head.First <= head.Last && expired < maxExpiredPerCommand; expired++ {
		item, err := items.GetNoCopy(tx, itemKey(key, head.First))
		if err != nil {
			return err
		}

		if expiresAt := item.GetCreatedAt() + Retention; expiresAt > now {
			head.SweepAt = expiresAt
			break
		}

		if countsAsUnread(item) {
			head.Unread--
		}
		if item == nil && head.Gaps > 0 {
			head.Gaps--
		}

		items.Delete(tx, itemKey(key, head.First))
		head.First++
	}

	announceChange(tx, userOfKey(key), head)
	if head.First > head.Last {
		inboxes.Delete(tx, key)
		return nil
	}

	head.ReadTo = max(head.ReadTo, head.First-1)
	inboxes.PutNoCopy(tx, key, head)
	expireAt(tx, inboxes.Prefix, key, head.SweepAt)
	return nil
}

// markRead marks the listed items, and a bounded batch of the items up to req.UpTo, as read. It also sets the engagement of
// their deliveries to READ.
func markRead(tx *fsm.Tx, req *state.MarkRead) (*state.InboxHead, error) {
	key := userKey(req.User)
	head, err := inboxes.GetNoCopy(tx, key)
	if err != nil || head == nil {
		return &state.InboxHead{}, err
	}

	ids := req.Ids
	for head.ReadTo < min(req.UpTo, head.Last) && len(ids) < maxMarkedPerCommand {
		head.ReadTo++
		ids = append(ids, head.ReadTo)
	}

	changed := false
	for _, id := range ids {
		item, err := items.GetNoCopy(tx, itemKey(key, id))
		if err != nil {
			return nil, err
		}
		if item == nil || item.Read || id < head.First {
			continue
		}

		if countsAsUnread(item) {
			head.Unread--
		}
		item.Read = true
		items.PutNoCopy(tx, itemKey(key, id), item)
		changed = true

		target := &state.Target{User: req.User, Notifications: item.Notifications, Channel: pb.InApp}
		m, err := membersOf(tx, target, func(d *state.Delivery) bool { return d.InboxId == id })
		if err != nil {
			return nil, err
		}

		err = m.update(func(_ *state.Notification, d *state.Delivery) {
			d.Engagement = max(d.Engagement, state.Engagement_READ)
		})
		if err != nil {
			return nil, err
		}
	}

	if changed {
		announceChange(tx, req.User, head)
	}
	inboxes.PutNoCopy(tx, key, head)
	return head, nil
}

// editItems archives, unarchives or deletes the listed items. It does not mark them as read, so statistics are not affected.
func editItems(tx *fsm.Tx, req *state.EditItems) (*state.InboxHead, error) {
	key := userKey(req.User)
	head, err := inboxes.GetNoCopy(tx, key)
	if err != nil || head == nil {
		return &state.InboxHead{}, err
	}

	for _, id := range req.Ids {
		item, err := items.GetNoCopy(tx, itemKey(key, id))
		if err != nil {
			return nil, err
		}
		if item == nil || id < head.First {
			continue
		}

		if countsAsUnread(item) {
			head.Unread--
		}

		if req.Action == state.EditItems_DELETE {
			items.Delete(tx, itemKey(key, id))
			head.Gaps++
			continue
		}

		item.Archived = req.Action == state.EditItems_ARCHIVE
		items.PutNoCopy(tx, itemKey(key, id), item)
		if countsAsUnread(item) {
			head.Unread++
		}
	}

	announceChange(tx, req.User, head)
	inboxes.PutNoCopy(tx, key, head)
	return head, nil
}

// readInbox returns a page of the items older than req.Id, newest first. If req.Newer is set, it instead returns the items newer
// than req.Id, oldest first. The scan is bounded, so a page can be empty although more items match.
func readInbox(v *fsm.View, req *state.ReadInbox) (*state.InboxPage, error) {
	key := userKey(req.User)
	head, err := inboxes.GetNoCopy(v, key)
	if err != nil || head == nil {
		return &state.InboxPage{}, err
	}

	first := head.First
	if req.OnlyUnread {
		first = max(first, head.ReadTo+1)
	}

	id := head.Last
	if req.Newer {
		id = max(req.Id+1, first)
	} else if req.Id != 0 {
		id = min(req.Id-1, head.Last)
	}

	page := &state.InboxPage{Head: head}
	var scanned, scannedBytes, resultBytes int
	for ; first <= id && id <= head.Last; scanned++ {
		isFull := len(page.Items) == int(req.Limit) || resultBytes >= maxResultBytes
		if isFull || scanned == maxItemsScanned || scannedBytes >= maxBytesScanned {
			page.More = true
			break
		}

		item, err := items.GetNoCopy(v, itemKey(key, id))
		if err != nil {
			return nil, err
		}

		size := item.SizeVT()
		scannedBytes += size
		if item != nil && matchesFilters(item, req) {
			page.Items = append(page.Items, item)
			resultBytes += size
		}

		page.ScannedTo = id
		if req.Newer {
			id++
		} else {
			id--
		}
	}

	return page, nil
}

func matchesFilters(item *state.InboxEntry, req *state.ReadInbox) bool {
	if req.OnlyUnread && item.Read {
		return false
	}
	return req.Folder == state.ReadInbox_ALL || item.Archived == (req.Folder == state.ReadInbox_ARCHIVE)
}
