package store

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// History lists the changes of a flag or segment, newest first.
func (s *Store) History(ctx context.Context, req *pb.HistoryRequest, kind eval.Kind) (*pb.HistoryResponse, error) {
	id, name, err := parseTarget(req, kind)
	size, position, pageErr := parsePage(req.PageSize, req.PageToken)
	if err := cmp.Or(err, pageErr); err != nil {
		return nil, err
	}

	from, err := strconv.ParseUint(cmp.Or(position, "0"), 10, 32)
	if err != nil {
		return nil, serve.ErrPageToken
	}

	set, err := s.Current(ctx, id)
	if err != nil {
		return nil, err
	}

	rows, done := s.view()
	defer done()

	v, err := flags.VersionAt(rows, id.String(), storedName(name), cmp.Or(uint32(from), set.Revision()))
	if err != nil {
		return nil, err
	}
	if v == nil && from == 0 {
		return nil, notFound(id, name)
	}

	var list changeList
	for hasSpace := true; v != nil && hasSpace && len(list.changes) < size; {
		before, err := flags.VersionAt(rows, id.String(), storedName(name), v.Revision-1)
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return nil, err
		}
		hasSpace = list.add(diffVersions(name, before, v))
		v = before
	}

	resp := &pb.HistoryResponse{Changes: list.changes}
	if v != nil {
		resp.NextPageToken = pageToken(strconv.FormatUint(uint64(v.Revision), 10))
	}
	return resp, nil
}

// logEntry identifies one version of one item in the change log of a flag set (not the Raft log). Entries are ordered by revision,
// then by item.
type logEntry struct {
	revision uint32
	item     string
}

// SetHistory lists the changes of all items of a set, newest first.
func (s *Store) SetHistory(ctx context.Context, req *pb.SetHistoryRequest) (*pb.HistoryResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	size, position, pageErr := parsePage(req.PageSize, req.PageToken)
	if err := cmp.Or(err, pageErr); err != nil {
		return nil, err
	}

	set, err := s.Current(ctx, id)
	if err != nil {
		return nil, err
	}
	if set.Revision() == 0 {
		return nil, fsm.Errorf(fsm.NotFound, "there is no flag set %s", id)
	}

	end := logEntry{revision: set.Revision() + 1}
	if number, item, _ := strings.Cut(position, " "); position != "" {
		revision, err := strconv.ParseUint(number, 10, 32)
		if err != nil {
			return nil, serve.ErrPageToken
		}
		end = logEntry{min(uint32(revision), end.revision), item}
	}

	rows, done := s.view()
	defer done()

	entries, err := entriesBefore(rows, id, end, size+1)
	if err != nil {
		return nil, err
	}

	var list changeList
	resp := &pb.HistoryResponse{}
	hasSpace := true
	for _, e := range slices.Backward(entries) {
		if !hasSpace || len(list.changes) == size {
			resp.NextPageToken = pageToken(fmt.Sprint(end.revision, " ", end.item))
			break
		}

		v, err := flags.VersionAt(rows, id.String(), e.item, e.revision)
		before, beforeErr := flags.VersionAt(rows, id.String(), e.item, e.revision-1)
		if err := cmp.Or(err, beforeErr, ctx.Err()); err != nil {
			return nil, err
		}

		hasSpace = list.add(diffVersions(nameOf(e.item), before, v))
		end = e
	}

	resp.Changes = list.changes
	return resp, nil
}

// entriesBefore returns the last n entries before end, oldest first. The change log has gaps and can only be read forwards, so the
// scan is repeated, each time starting exponentially further back, until it finds enough entries.
func entriesBefore(rows *fsm.View, id ID, end logEntry, n int) (entries []logEntry, _ error) {
	for span := uint64(n); ; span *= 8 {
		after := end.revision - uint32(min(span, uint64(end.revision)))
		entries = nil
		err := flags.Log(rows, id.String(), after, func(revision uint32, item string) bool {
			if cmp.Or(cmp.Compare(revision, end.revision), strings.Compare(item, end.item)) >= 0 {
				return false
			}
			entries = append(entries[max(len(entries)+1-n, 0):], logEntry{revision, item})
			return true
		})
		if err != nil || len(entries) == n || after == 0 {
			return entries, err
		}
	}
}

// Changes returns a set's changes that are newer than the revision after, oldest first. Changes that have been trimmed from the
// history are omitted. It never returns part of a revision, so the result can have more than limit changes.
func (s *Store) Changes(id ID, after uint32, limit int) (changes []*pb.Change, err error) {
	last := s.published(id).set.Revision()
	if after >= last {
		return nil, nil
	}

	rows, done := s.view()
	defer done()

	err = eachChange(rows, id, after, last, func(c *pb.Change) bool {
		if n := len(changes); n >= max(limit, 1) && changes[n-1].Revision != c.Revision {
			return false
		}
		changes = append(changes, c)
		return true
	})
	return changes, err
}

// LastRevisionBefore returns the revision of the newest element of items that was written before t, or 0 if there is none. It
// uses binary search, because write times increase with revisions.
func (s *Store) LastRevisionBefore(id ID, items []*eval.Item, t time.Time) (revision uint32, _ error) {
	items = slices.SortedFunc(slices.Values(items), func(a, b *eval.Item) int { return cmp.Compare(a.Revision, b.Revision) })
	rows, done := s.view()
	defer done()

	for len(items) > 0 {
		i := len(items) / 2
		switch v, err := flags.VersionAt(rows, id.String(), storedName(items[i].Name), items[i].Revision); {
		case err != nil:
			return 0, err
		case v != nil && v.Updated < t.UnixMilli():
			revision = items[i].Revision
			items = items[i+1:]
		default:
			items = items[:i]
		}
	}

	return revision, nil
}

// eachChange calls f for the changes in the revisions from after+1 to last, until f returns false.
func eachChange(rows *fsm.View, id ID, after, last uint32, f func(*pb.Change) bool) error {
	var readErr error
	err := flags.Log(rows, id.String(), after, func(revision uint32, item string) bool {
		if revision > last {
			return false
		}

		v, err := flags.VersionAt(rows, id.String(), item, revision)
		before, beforeErr := flags.VersionAt(rows, id.String(), item, revision-1)
		readErr = cmp.Or(err, beforeErr)
		return readErr == nil && f(diffVersions(nameOf(item), before, v))
	})
	return cmp.Or(err, readErr)
}

// diffVersions returns the change from before to v. before is nil if v is the oldest version in the history.
func diffVersions(name eval.Name, before, v *pb.Version) *pb.Change {
	found := change.Diff(before.GetDefinition(), v.Definition)
	if old := before.GetKilledVariant(); old != v.KilledVariant {
		found = append(found, change.Diff(killState(old), killState(v.KilledVariant))...)
	}

	var d []*pb.Difference
	for _, x := range found {
		d = append(d, &pb.Difference{Path: x.Path, Before: x.Before, After: x.After})
	}

	return &pb.Change{
		Kind: string(name.Kind), Key: name.Key, Revision: v.Revision, Action: v.Action, Actor: v.Actor, Reason: v.Reason,
		At: serve.Timestamp(fsm.Time(v.Updated)), Differences: d,
	}
}

// changeList collects the changes for one response.
type changeList struct {
	changes []*pb.Change
	bytes   int
}

// add appends a change and reports whether the response can take more.
func (l *changeList) add(c *pb.Change) bool {
	const maxChanges = 1000
	l.changes = append(l.changes, c)
	l.bytes += proto.Size(c)
	return len(l.changes) < maxChanges && l.bytes < serve.MaxPageBytes
}
