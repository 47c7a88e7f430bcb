package activity

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

// maxListBytes is the size in bytes at which no more rows are added to a response.
const maxListBytes = 1 << 20

// PartitionsPerPage is the number of ids that OpPartitions returns at a time.
const PartitionsPerPage = 1000

func readPartition(v *fsm.View, req *state.Ref) (*state.Listed, error) {
	p, err := readOrNewPartition(v, req.Partition)
	if err != nil {
		return nil, err
	}
	head, err := pages.Head(v, req.Partition)
	return &state.Listed{Partition: p, End: head.GetNext()}, err
}

// list returns the partition's row, together with the rows of table t that req selects. rowsField returns the response field to
// which those rows are appended.
func list[T any, P message.Pointer[T]](v *fsm.View, t message.Table[T, P], req *state.List, rowsField func(*state.Listed) *[]P) (*state.Listed, error) {
	found, err := readPartition(v, &state.Ref{Partition: req.Partition})
	if err != nil {
		return nil, err
	}

	rows := rowsField(found)
	for _, key := range req.Only {
		row, err := t.GetNoCopy(v, string(req.Partition)+string(key))
		if err != nil {
			return nil, err
		}
		if row != nil {
			*rows = append(*rows, row)
		}
	}

	if len(req.Only) > 0 {
		return found, nil
	}

	size := 0
	prefix := string(req.Partition)
	err = t.EachIn(v, prefix, prefix+string(req.After), func(key string, row P) bool {
		*rows = append(*rows, row)
		if size += row.SizeVT(); size >= maxListBytes {
			found.Next = []byte(key[len(prefix):])
		}
		return found.Next == nil
	})
	return found, err
}

func listFiles(v *fsm.View, req *state.List) (*state.Listed, error) {
	return list(v, files, req, func(l *state.Listed) *[]*state.File { return &l.Files })
}

func listTombstones(v *fsm.View, req *state.List) (*state.Listed, error) {
	return list(v, tombstoneRows, req, func(l *state.Listed) *[]*state.Marker { return &l.Markers })
}

func listRejections(v *fsm.View, req *state.List) (*state.Listed, error) {
	return list(v, rejections, req, func(l *state.Listed) *[]*state.Rejection { return &l.Rejections })
}

// devicesPerPage is the maximum number of one user's links in a response.
const devicesPerPage = 1000

// listLinks lists links. If req.Only is set, it lists the links of the user whose hash is req.Only[0]. An optional second element
// is the hash of an anonymous id, whose link is included too.
func listLinks(v *fsm.View, req *state.List) (*state.Listed, error) {
	rowsField := func(l *state.Listed) *[]*state.Link { return &l.Links }
	if len(req.Only) == 0 {
		return list(v, links, req, rowsField)
	}

	owned := &state.List{Partition: req.Partition}
	if len(req.After) == 0 {
		owned.Only = slices.Clone(req.Only[1:])
	}

	user := string(req.Partition) + string(req.Only[0])
	err := devices.EachIn(v, user, user+string(req.After), func(key string, _ *state.Empty) bool {
		owned.Only = append(owned.Only, []byte(key[len(user):]))
		return len(owned.Only) < devicesPerPage
	})
	if err != nil {
		return nil, err
	}
	if len(owned.Only) == 0 {
		return readPartition(v, &state.Ref{Partition: req.Partition})
	}

	found, err := list(v, links, owned, rowsField)
	if err == nil && len(owned.Only) == devicesPerPage {
		found.Next = owned.Only[devicesPerPage-1]
	}
	return found, err
}

func listPartitions(v *fsm.View, req *state.Ids) (*state.Ids, error) {
	found := &state.Ids{}
	after := ""
	if len(req.Ids) > 0 {
		after = string(req.Ids[0])
	}

	err := partitions.Each(v, after, func(id string, _ *state.Partition) bool {
		found.Ids = append(found.Ids, []byte(id))
		return len(found.Ids) < PartitionsPerPage
	})
	return found, err
}
