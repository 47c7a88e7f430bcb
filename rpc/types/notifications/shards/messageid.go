package shards

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// A Message-ID leads back to its delivery without an index, and without revealing the user id. Its left part is the hex encoding of:
//
//	24 bytes  the notification's id, which begins with the job's id
//	 2 bytes  the user's hash slot
//	 6 bytes  machine.RecipientHash
//	 4 bytes  the start of the message's id, which differs between digests with different items
const (
	recipientOffset = machine.JobIDSize + 8
	messageIDSize   = recipientOffset + 8 + 4
	hashBits        = 48
)

// MessageID returns the Message-ID header of a mail, with its angle brackets. For a digest, n is the first notification.
func MessageID(n *state.Notification, message [16]byte, domain string) string {
	return fmt.Sprintf("<%x%04x%012x%x@%s>", n.Id, routing.Slot(n.User), machine.RecipientHash(n.User), message[:4], domain)
}

// ErrUnknownMessageID is the error for a Message-ID that leads to no delivery.
var ErrUnknownMessageID = fsm.Errorf(fsm.NotFound, "no mail from the last 30 days has this Message-ID: report the address instead")

// FindMail returns the user and the notification id that a Message-ID refers to, or ErrUnknownMessageID. It does not check that the
// notification still exists. The angle brackets are optional.
func FindMail(ctx context.Context, n serve.Node, messageID string) (user string, notification []byte, _ error) {
	left, _, _ := strings.Cut(strings.Trim(messageID, "<> \t\r\n"), "@")
	id, err := hex.DecodeString(left)
	if err != nil || len(id) != messageIDSize {
		return "", nil, ErrUnknownMessageID
	}

	recipient := binary.BigEndian.Uint64(id[recipientOffset:])
	query := &state.FindRecipient{Slot: uint32(recipient >> hashBits), Hash: recipient & (1<<hashBits - 1)}
	found, err := Do[state.UserRef](ctx, n, machine.OpFindRecipient, query)
	if err != nil {
		return "", nil, err
	}
	if found.User == "" {
		return "", nil, ErrUnknownMessageID
	}
	return found.User, id[:recipientOffset], nil
}
