package sessions

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// SavedKey identifies a saved session. It is the SHA-256 of the session's token. The cluster stores the key, but not
// the token. With a key, you can replace or delete a session, but not read it.
type SavedKey [sha256.Size]byte

// KeyOf returns the key of a token.
func KeyOf(token string) SavedKey { return sha256.Sum256([]byte(token)) }

const savedPrefix = "sha256:"

// String returns the text form of the key, which ParseSavedKey parses.
func (k SavedKey) String() string { return savedPrefix + hex.EncodeToString(k[:]) }

// ParseSavedKey parses the result of SavedKey.String. It returns false for any other text.
func ParseSavedKey(text string) (k SavedKey, ok bool) {
	digits, ok := strings.CutPrefix(text, savedPrefix)
	if !ok || len(digits) != hex.EncodedLen(len(k)) {
		return SavedKey{}, false
	}

	if _, err := hex.Decode(k[:], []byte(digits)); err != nil {
		return SavedKey{}, false
	}
	return k, true
}

// SavedSession is the opaque data of a web framework that creates its own tokens, such as scs. Saved sessions belong to no user and are
// independent of the sessions that [Service.Create] creates. Applications use them through packages scsstore and gorillastore.
type SavedSession struct {
	Key       SavedKey
	Data      []byte
	ExpiresAt time.Time
}

var errNoSavedSession = fmt.Errorf("%w: no such saved session", conn.ErrNotFound)

// callSaved executes an operation on the shard that owns k. The first two bytes of a key are its hash slot.
func (s *Service) callSaved(ctx context.Context, k SavedKey, method uint32, req *pb.SavedSession) (*pb.SavedSession, error) {
	req.TokenHash = k[:]
	resp := &pb.SavedSession{}
	return resp, s.call(ctx, binary.BigEndian.Uint16(k[:]), method, req, resp)
}

// PutSaved creates or replaces a saved session, with up to 65,280 bytes of data.
//
// A session that was deleted or has expired cannot be put again for at least an hour: the error is a client.ErrConflict. This keeps a
// request that loaded the session earlier from resurrecting it.
func (s *Service) PutSaved(ctx context.Context, key SavedKey, data []byte, expiresAt time.Time) error {
	if len(data) > maxSavedBytes {
		return tooLarge("the session", len(data), maxSavedBytes)
	}
	_, err := s.callSaved(ctx, key, methodSave, &pb.SavedSession{Data: data, ExpiresAtMs: expiresAt.UnixMilli()})
	return err
}

// GetSaved returns a saved session by its token. If there is none or it has expired, the error is a client.ErrNotFound.
func (s *Service) GetSaved(ctx context.Context, token string) (*SavedSession, error) {
	resp, err := s.callSaved(ctx, KeyOf(token), methodFindSaved, &pb.SavedSession{})
	if err != nil {
		return nil, err
	}
	if !resp.Found {
		return nil, errNoSavedSession
	}
	return savedSession(resp), nil
}

// DeleteSaved deletes a saved session. If there is none or it has expired, the error is a client.ErrNotFound.
func (s *Service) DeleteSaved(ctx context.Context, key SavedKey) error {
	resp, err := s.callSaved(ctx, key, methodDrop, &pb.SavedSession{})
	if err == nil && !resp.Found {
		return errNoSavedSession
	}
	return err
}

// ListSaved yields all saved sessions in the order of their keys. It may miss sessions that are created while it runs.
func (s *Service) ListSaved(ctx context.Context) iter.Seq2[*SavedSession, error] {
	return func(yield func(*SavedSession, error) bool) {
		for _, part := range allSpans(s.c) {
			req := &pb.ScanSavedRequest{Shard: part.shard, EndSlot: part.end}
			for more := true; more; more = len(req.After) > 0 {
				var resp pb.ScanSavedResponse
				if err := s.c.ExecuteInto(ctx, part.shard, conn.Op{Type: typeID, Number: methodScanSaved}, req, &resp); err != nil {
					yield(nil, fmt.Errorf("list saved sessions: %w", err))
					return
				}

				for _, m := range resp.Sessions {
					if !yield(savedSession(m), nil) {
						return
					}
				}
				req.After = resp.Next
			}
		}
	}
}

// savedSession converts a saved session. It copies the data, so that the frame's memory can be freed.
func savedSession(m *pb.SavedSession) *SavedSession {
	s := &SavedSession{Data: slices.Clone(m.Data), ExpiresAt: shardTime(m.ExpiresAtMs)}
	copy(s.Key[:], m.TokenHash)
	return s
}
