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

// Saved stores sessions for frameworks that create their own tokens. Packages scsstore and gorillastore use it.
//
// A session that was dropped or has expired cannot be saved again for at least an hour: Save fails with an ErrConflict. This keeps
// a request that loaded the session earlier from resurrecting it.
type Saved struct{ c *conn.Conn }

// SavedKey identifies a saved session. It is the SHA-256 of the session's token. The cluster stores the key, but not
// the token. With a key, you can replace or drop a session, but not read it.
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

// SavedSession is a session that Scan returns.
type SavedSession struct {
	Key       SavedKey
	Data      []byte
	ExpiresAt time.Time
}

// call executes an operation on the shard that owns k. The first two bytes of a key are its hash slot.
func (s *Saved) call(ctx context.Context, k SavedKey, method uint32, req *pb.SavedSession) (*pb.SavedSession, error) {
	req.TokenHash = k[:]
	resp := &pb.SavedSession{}
	return resp, s.c.ExecuteInto(ctx, s.c.ShardAt(binary.BigEndian.Uint16(k[:])), conn.Op{Type: typeID, Number: method}, req, resp)
}

// Save stores the data of a session until it expires. It replaces earlier data.
func (s *Saved) Save(ctx context.Context, key SavedKey, data []byte, expires time.Time) error {
	if len(data) > maxSavedBytes {
		return tooLarge("the session", len(data), maxSavedBytes)
	}
	_, err := s.call(ctx, key, methodSave, &pb.SavedSession{Data: data, ExpiresAtMs: expires.UnixMilli()})
	return err
}

// Find returns the data of a session by its token. It returns false if there is no such session.
func (s *Saved) Find(ctx context.Context, token string) (data []byte, found bool, err error) {
	resp, err := s.call(ctx, KeyOf(token), methodFindSaved, &pb.SavedSession{})
	if err != nil || !resp.Found {
		return nil, false, err
	}
	return slices.Clone(resp.Data), true, nil // a copy, so that the frame's memory can be freed
}

// Drop deletes a session. It returns false if there was none.
func (s *Saved) Drop(ctx context.Context, key SavedKey) (bool, error) {
	resp, err := s.call(ctx, key, methodDrop, &pb.SavedSession{})
	return err == nil && resp.Found, err
}

// Scan yields all sessions in the order of their keys. It may miss sessions that are saved during the scan. It stops after the
// first error.
func (s *Saved) Scan(ctx context.Context) iter.Seq2[SavedSession, error] {
	return func(yield func(SavedSession, error) bool) {
		for _, part := range allSpans(s.c) {
			req := &pb.ScanSavedRequest{Shard: part.shard, EndSlot: part.end}
			for more := true; more; more = len(req.After) > 0 {
				var resp pb.ScanSavedResponse
				if err := s.c.ExecuteInto(ctx, part.shard, conn.Op{Type: typeID, Number: methodScanSaved}, req, &resp); err != nil {
					yield(SavedSession{}, fmt.Errorf("scan saved sessions: %w", err))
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

func savedSession(m *pb.SavedSession) (s SavedSession) {
	copy(s.Key[:], m.TokenHash)
	s.Data, s.ExpiresAt = slices.Clone(m.Data), time.UnixMilli(m.ExpiresAtMs)
	return s
}
