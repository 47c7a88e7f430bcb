package files

import (
	"bytes"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

var errNoShare = fsm.Errorf(fsm.NotFound, "the share has expired, is used up or was revoked")

// IsShareUsable reports whether a share (a secret download URL) allows another download. s may be nil.
func IsShareUsable(s *state.Share, now fsm.Time) bool {
	if s.GetExpiresAt() <= int64(now) {
		return false
	}
	return s.MaxDownloads == 0 || s.Downloads < s.MaxDownloads
}

// ShareOf returns f's share with the given id, or nil.
func ShareOf(f *state.File, id []byte) *state.Share {
	i := slices.IndexFunc(f.Shares, func(s *state.Share) bool { return bytes.Equal(s.Id, id) })
	if i < 0 {
		return nil
	}
	return f.Shares[i]
}

func addShare(tx *fsm.Tx, req *state.AddShare) (*state.Share, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}
	if f.Phase == state.Phase_REFUSED {
		return nil, fsm.Errorf(fsm.Conflict, "the file was rejected, and has no content")
	}

	usable := slices.DeleteFunc(slices.Clone(f.Shares), func(s *state.Share) bool { return !IsShareUsable(s, tx.Now()) })
	if len(usable) >= maxShares {
		return nil, fsm.Errorf(fsm.Conflict, "the file has %d shares: delete one first", maxShares)
	}

	share := &state.Share{Id: req.Share, ExpiresAt: int64(tx.Now()) + req.Lifetime, MaxDownloads: req.MaxDownloads}
	f.Shares = append(usable, share)
	save(tx, f)
	return share, nil
}

// dropShare revokes a share. It succeeds even if the share does not exist.
func dropShare(tx *fsm.Tx, req *state.ShareRef) (*state.Empty, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}

	f.Shares = slices.DeleteFunc(f.Shares, func(s *state.Share) bool { return bytes.Equal(s.Id, req.Share) })
	save(tx, f)
	return &state.Empty{}, nil
}

// findShared returns the file that a share refers to, or an error if the share does not allow another download.
func findShared(r message.Reader, req *state.ShareRef) (*state.File, error) {
	f, err := find(r, req.Ref)
	if err == nil && !IsShareUsable(ShareOf(f, req.Share), r.Now()) {
		return nil, errNoShare
	}
	return f, err
}

func readShared(v *fsm.View, req *state.ShareRef) (*state.File, error) { return findShared(v, req) }

// useShare counts one download against a share's limit.
func useShare(tx *fsm.Tx, req *state.ShareRef) (*state.Empty, error) {
	f, err := findShared(tx, req)
	if err != nil {
		return nil, err
	}

	ShareOf(f, req.Share).Downloads++
	save(tx, f)
	return &state.Empty{}, nil
}
