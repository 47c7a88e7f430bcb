package files

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// userPageSize is the number of files that an export or an erasure reads at a time.
const userPageSize = 200

// userData declares the files that a user owns, including unfinished uploads, and the files that have the user among their readers.
func (s *service) userData() *serve.UserData {
	return &serve.UserData{
		Containers: s.spaces.Names,
		Kinds: []serve.UserRecords{
			userRecords("file", s.ownedBy, func(f *state.File) proto.Message { return s.show(f, f.Owner) }),
			userRecords("shared_file", s.sharedWith, showShared),
		},
		Erase: s.eraseUser,
	}
}

// userSearch returns the page of a user's files after a cursor.
type userSearch func(ctx context.Context, u serve.User, after []byte) (*state.Found, error)

func (s *service) ownedBy(ctx context.Context, u serve.User, after []byte) (*state.Found, error) {
	return s.search(ctx, &state.Search{Space: u.Container, Owner: u.ID, After: after, Limit: userPageSize})
}

// sharedWith scans all files of the space, because readers have no index. A page can be empty without being the last.
func (s *service) sharedWith(ctx context.Context, u serve.User, after []byte) (*state.Found, error) {
	page, err := s.search(ctx, &state.Search{Space: u.Container, Reader: u.ID, After: after, Limit: userPageSize})

	// An older node ignores Search.Reader.
	page.Files = slices.DeleteFunc(page.Files, func(f *state.File) bool { return !slices.Contains(f.Readers, u.ID) })
	return page, err
}

// showShared only identifies a file, because everything else about it is its owner's data.
func showShared(f *state.File) proto.Message {
	return &structpb.Struct{Fields: map[string]*structpb.Value{
		"space":   structpb.NewStringValue(f.Space),
		"file_id": structpb.NewStringValue(hex.EncodeToString(f.Id)),
	}}
}

func userRecords(kind string, search userSearch, show func(*state.File) proto.Message) serve.UserRecords {
	return serve.UserRecords{Kind: kind, Export: func(ctx context.Context, u serve.User, cursor string) (records []proto.Message, _ string, _ error) {
		after, err := parsePageToken(cursor)
		if err != nil {
			return nil, "", err
		}

		page, err := search(ctx, u, after)
		if err != nil {
			return nil, "", err
		}

		for _, f := range page.Files {
			records = append(records, show(f))
		}
		return records, base64.RawURLEncoding.EncodeToString(page.Last), nil
	}}
}

// eraseUser deletes a user's files in a space, and removes the user from the readers of other files. It returns a Conflict error
// if files remain because of their retain_until, or if readers remain because of the feature level.
func (s *service) eraseUser(ctx context.Context, u serve.User) error {
	retained, err := s.executeOnEach(ctx, u, s.ownedBy, machine.OpDelete)
	if err != nil {
		return err
	}

	if _, err := s.executeOnEach(ctx, u, s.sharedWith, machine.OpDropReader); err != nil {
		return err
	}
	if retained > 0 {
		return serve.Errorf(serve.Conflict, "%d of the user's files must be kept until their retain_until", retained)
	}
	return nil
}

// executeOnEach executes the command op, as the user, on every file that search finds. It returns the number of files for which the
// command was rejected with a conflict.
func (s *service) executeOnEach(ctx context.Context, u serve.User, search userSearch, op uint8) (int64, error) {
	var conflicts atomic.Int64
	execute := func(f *state.File) error {
		if op == machine.OpDropReader && !serve.AllHaveLevel(s.node, machine.ReadersLevel) {
			return serve.Errorf(serve.Conflict, "removing the user from the readers of files needs feature level %d", machine.ReadersLevel)
		}

		_, err := store.Do[state.Empty](ctx, s.node, op, &state.Ref{File: f.Id, User: u.ID})
		switch serve.KindOf(err) {
		case serve.Conflict:
			conflicts.Add(1)
			return nil
		case serve.NotFound: // changed or deleted since the search
			return nil
		}
		return err
	}

	for after := []byte(nil); ; {
		page, err := search(ctx, u, after)
		if err != nil {
			return 0, err
		}

		// The commands of a page run concurrently, so that they share log entries.
		const maxParallel = 32
		var commands errgroup.Group
		commands.SetLimit(maxParallel)
		for _, f := range page.Files {
			commands.Go(func() error { return execute(f) })
		}
		if err := commands.Wait(); err != nil {
			return 0, err
		}

		if after = page.Last; len(after) == 0 {
			return conflicts.Load(), nil
		}
	}
}
