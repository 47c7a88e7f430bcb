package files

import (
	"bytes"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

const (
	// resumeWindow is how long a client may continue a counted download with range requests, in milliseconds.
	resumeWindow = 3600 * 1000
	// maxRecentDownloads limits the resumable downloads of a share, to keep the row of its file small.
	maxRecentDownloads = 16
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

// resumesDownload reports whether req continues a download that s has already counted. Media players and download managers fetch one
// file with many range requests. s may be nil.
func resumesDownload(s *state.Share, req *state.ShareRef, now fsm.Time) bool {
	if !req.IsRange || s.GetExpiresAt() <= int64(now) {
		return false
	}
	return slices.ContainsFunc(s.Recent, func(d *state.Download) bool {
		return bytes.Equal(d.Client, req.Client) && d.ResumableUntil > int64(now)
	})
}

// pruneShares returns the usable shares, and as many used-up shares with a resumable download as leave space for one new share.
func pruneShares(shares []*state.Share, now fsm.Time) []*state.Share {
	var usable, resumable []*state.Share
	for _, s := range shares {
		switch {
		case IsShareUsable(s, now):
			usable = append(usable, s)
		case len(s.Recent) > 0 && s.Recent[len(s.Recent)-1].ResumableUntil > int64(now):
			resumable = append(resumable, s)
		}
	}

	excess := len(usable) + len(resumable) + 1 - maxShares
	return append(resumable[min(max(excess, 0), len(resumable)):], usable...)
}

func addShare(tx *fsm.Tx, req *state.AddShare) (*state.Share, error) {
	f, err := findWritable(tx, req.Ref)
	if err != nil {
		return nil, err
	}
	if f.Phase == state.Phase_REFUSED {
		return nil, fsm.Errorf(fsm.Conflict, "the file was rejected, and has no content")
	}

	kept := pruneShares(f.Shares, tx.Now())
	if len(kept) >= maxShares {
		return nil, fsm.Errorf(fsm.Conflict, "the file has %d shares: delete one first", maxShares)
	}

	share := &state.Share{Id: req.Share, ExpiresAt: int64(tx.Now()) + req.Lifetime, MaxDownloads: req.MaxDownloads}
	f.Shares = append(kept, share)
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

// findShared returns the file that a share refers to, or an error if the share allows neither a new download nor resuming one.
func findShared(r message.Reader, req *state.ShareRef) (*state.File, error) {
	f, err := find(r, req.Ref)
	if err != nil {
		return nil, err
	}

	share := ShareOf(f, req.Share)
	if !IsShareUsable(share, r.Now()) && !resumesDownload(share, req, r.Now()) {
		return nil, errNoShare
	}
	return f, nil
}

func readShared(v *fsm.View, req *state.ShareRef) (*state.File, error) { return findShared(v, req) }

// useShare counts one download against a share's limit, unless the request resumes a download.
func useShare(tx *fsm.Tx, req *state.ShareRef) (*state.Empty, error) {
	f, err := findShared(tx, req)
	if err != nil {
		return nil, err
	}

	share := ShareOf(f, req.Share)
	if resumesDownload(share, req, tx.Now()) {
		return &state.Empty{}, nil
	}

	share.Downloads++
	if len(req.Client) > 0 {
		share.Recent = append(share.Recent, &state.Download{Client: req.Client, ResumableUntil: int64(tx.Now()) + resumeWindow})
		share.Recent = share.Recent[max(len(share.Recent)-maxRecentDownloads, 0):]
	}

	save(tx, f)
	return &state.Empty{}, nil
}
