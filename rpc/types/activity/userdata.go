package activity

import (
	"context"
	"encoding/hex"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// userData declares a user's events, and the links to the user's devices, which outlast the events.
func (s *service) userData() *serve.UserData {
	return &serve.UserData{
		Containers: s.projects.Names,
		Kinds:      []serve.UserRecords{{Kind: "event", Export: s.exportEvents, Count: s.countEvents}, {Kind: "device", Export: s.exportDevices}},
		Erase:      s.eraseUser,
		StoresNUL:  true,
	}
}

func (s *service) countEvents(ctx context.Context, u serve.User) (int, error) {
	p := s.projects.Cached(u.Container)
	if p == nil {
		return 0, nil
	}
	return s.queries.CountUserEvents(ctx, p, u.ID)
}

func (s *service) exportEvents(ctx context.Context, u serve.User, cursor string) ([]proto.Message, string, error) {
	p := s.projects.Cached(u.Container)
	if p == nil {
		return nil, "", nil
	}

	page, err := s.queries.UserEvents(ctx, p, u.ID, cursor)
	return serve.Records(page.GetEvents()), page.GetNextPageToken(), err
}

// exportDevices returns a page of the user's links in one partition. A cursor has the form PARTITION.POSITION.
func (s *service) exportDevices(ctx context.Context, u serve.User, cursor string) (records []proto.Message, next string, _ error) {
	p := s.projects.Cached(u.Container)
	if p == nil {
		return nil, "", nil
	}

	partition, after, err := parseDeviceCursor(cursor, p)
	if err != nil {
		return nil, "", err
	}

	hash := p.Hash(project.ForUser, u.ID)
	req := &state.List{Partition: p.Partitions[partition], Only: [][]byte{hash[:]}, After: after}
	listed, err := store.Do[state.Listed](ctx, s.store, machine.OpLinks, req)
	if err != nil {
		return nil, "", err
	}

	for _, l := range listed.Links {
		records = append(records, &pb.ActivityDevice{AnonymousId: l.AnonymousId, LinkedAt: event.Timestamp(l.Time)})
	}

	if len(listed.Next) == 0 {
		partition++
	}
	if partition == len(p.Partitions) {
		return records, "", nil
	}
	return records, strconv.Itoa(partition) + "." + hex.EncodeToString(listed.Next), nil
}

func parseDeviceCursor(cursor string, p *project.Project) (partition int, after []byte, _ error) {
	if cursor == "" {
		return 0, nil, nil
	}

	number, position, _ := strings.Cut(cursor, ".")
	partition, numberErr := strconv.Atoi(number)
	after, positionErr := hex.DecodeString(position)
	if numberErr != nil || positionErr != nil || partition < 0 || partition >= len(p.Partitions) {
		return 0, nil, serve.ErrPageToken
	}
	return partition, after, nil
}

func (s *service) eraseUser(ctx context.Context, u serve.User) error {
	p, err := s.projects.Find(ctx, u.Container)
	if err != nil {
		return err
	}

	_, err = s.erase(ctx, p, &pb.EraseActivityPersonRequest{Id: u.ID, Kind: pb.UserID})
	return err
}
