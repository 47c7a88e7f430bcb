package activity

import (
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

// maxListed is the size in bytes from which an answer gets no more rows.
const maxListed = 1 << 20

// PartitionsPerPage is the number of ids that OpPartitions returns at a time.
const PartitionsPerPage = 1000

func readPartition(v *fsm.View, q *state.Ref) (*state.Listed, error) {
	p, err := open(v, q.Partition)
	if err != nil {
		return nil, err
	}
	head, err := pages.Head(v, q.Partition)
	return &state.Listed{Partition: p, End: head.GetNext()}, err
}

// list returns the partition, and the rows of a table that a request selects.
func list[T any, P message.Of[T]](v *fsm.View, t message.Table[T, P], q *state.List, into func(*state.Listed) *[]P) (*state.Listed, error) {
	found, err := readPartition(v, &state.Ref{Partition: q.Partition})
	if err != nil {
		return nil, err
	}

	rows := into(found)
	for _, key := range q.Only {
		row, err := t.Borrow(v, string(q.Partition)+string(key))
		if err != nil {
			return nil, err
		}
		if row != nil {
			*rows = append(*rows, row)
		}
	}

	if len(q.Only) > 0 {
		return found, nil
	}

	size := 0
	err = eachIn(v, t, string(q.Partition), string(q.After), func(rest string, row P) bool {
		*rows = append(*rows, row)
		if size += row.SizeVT(); size >= maxListed {
			found.Next = []byte(rest)
		}
		return found.Next == nil
	})
	return found, err
}

func listFiles(v *fsm.View, q *state.List) (*state.Listed, error) {
	return list(v, files, q, func(l *state.Listed) *[]*state.File { return &l.Files })
}

func listMarkers(v *fsm.View, q *state.List) (*state.Listed, error) {
	return list(v, markers, q, func(l *state.Listed) *[]*state.Marker { return &l.Markers })
}

func listRejections(v *fsm.View, q *state.List) (*state.Listed, error) {
	return list(v, rejections, q, func(l *state.Listed) *[]*state.Rejection { return &l.Rejections })
}

// devicesPerPage is the number of links of one user in an answer.
const devicesPerPage = 1000

// listLinks looks only at the first user in q.Only. A second entry is the hash of an anonymous id, whose link it adds.
func listLinks(v *fsm.View, q *state.List) (*state.Listed, error) {
	into := func(l *state.Listed) *[]*state.Link { return &l.Links }
	if len(q.Only) == 0 {
		return list(v, links, q, into)
	}

	owned := &state.List{Partition: q.Partition}
	if len(q.After) == 0 {
		owned.Only = slices.Clone(q.Only[1:])
	}

	err := eachIn(v, devices, string(q.Partition)+string(q.Only[0]), string(q.After), func(device string, _ *state.Empty) bool {
		owned.Only = append(owned.Only, []byte(device))
		return len(owned.Only) < devicesPerPage
	})
	if err != nil {
		return nil, err
	}
	if len(owned.Only) == 0 {
		return readPartition(v, &state.Ref{Partition: q.Partition})
	}

	found, err := list(v, links, owned, into)
	if err == nil && len(owned.Only) == devicesPerPage {
		found.Next = owned.Only[devicesPerPage-1]
	}
	return found, err
}

func listPartitions(v *fsm.View, q *state.Ids) (*state.Ids, error) {
	found := &state.Ids{}
	after := ""
	if len(q.Ids) > 0 {
		after = string(q.Ids[0])
	}

	err := partitions.Each(v, after, func(id string, _ *state.Partition) bool {
		found.Ids = append(found.Ids, []byte(id))
		return len(found.Ids) < PartitionsPerPage
	})
	return found, err
}
