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
)

func itemKey(user string, id uint64) string { return user + numberKey(id) }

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
	tx.Emit(append([]byte{inboxEvent}, user...))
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

		if item != nil && !item.Read {
			head.Unread--
		}

		items.Delete(tx, itemKey(key, head.First))
		head.First++
	}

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

	for _, id := range ids {
		item, err := items.GetNoCopy(tx, itemKey(key, id))
		if err != nil {
			return nil, err
		}
		if item == nil || item.Read || id < head.First {
			continue
		}

		item.Read = true
		items.PutNoCopy(tx, itemKey(key, id), item)
		head.Unread--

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

	inboxes.PutNoCopy(tx, key, head)
	return head, nil
}

// readInbox returns a page of the items older than req.Id, newest first. If req.Newer is set, it instead returns the items newer
// than req.Id, oldest first.
func readInbox(v *fsm.View, req *state.ReadInbox) (*state.InboxPage, error) {
	key := userKey(req.User)
	head, err := inboxes.GetNoCopy(v, key)
	if err != nil || head == nil {
		return &state.InboxPage{}, err
	}

	id := head.Last
	if req.Newer {
		id = max(req.Id+1, head.First)
	} else if req.Id != 0 {
		id = min(req.Id-1, head.Last)
	}

	page := &state.InboxPage{Head: head}
	for size := 0; head.First <= id && id <= head.Last; {
		if len(page.Items) == int(req.Limit) || size >= maxResultBytes {
			page.More = true
			break
		}

		item, err := items.GetNoCopy(v, itemKey(key, id))
		if err != nil || item == nil {
			return page, err
		}

		page.Items = append(page.Items, item)
		size += item.SizeVT()

		if req.Newer {
			id++
		} else {
			id--
		}
	}

	return page, nil
}
