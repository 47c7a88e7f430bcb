// Package users counts, exports and erases what all data types store about one user of an application, for the GDPR's rights of
// access and erasure. Get a [Service] from client.Client.Users.
//
//	for record, err := range c.Users().Export(ctx, "ann") { … }
//	_, err := c.Users().Erase(ctx, "ann", users.All)
//
// An erasure succeeds only if it is complete, and is safe to repeat until it does. It does not change backups.
//
// A call fails with client.ErrPermission, and has no effect, unless the credential has a grant in each of the requested types. It
// covers only the spaces, projects and indexes that the grants match.
package users

import (
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Type is a data type that stores data about users.
type Type string

// The data types. All selects every one of them.
const (
	All           Type = "all"
	Sessions      Type = "sessions"
	Links         Type = "links"
	Notifications Type = "notifications"
	Files         Type = "files"
	Activity      Type = "activity"
	Suggest       Type = "suggest"
)

// Summary counts the records of a user.
type Summary struct {
	// Types has one entry for each requested type.
	Types []TypeSummary
}

// TypeSummary counts the records of a user in one data type.
type TypeSummary struct {
	Type Type
	// Records is the sum of Counts.
	Records int
	// Counts omits the kinds and containers without records.
	Counts []Count
	// Restricted is set if the client's grants do not match all containers of the type. The others were not examined.
	Restricted bool
}

// Count is the number of records of one kind in one container. [Record] describes both.
type Count struct {
	Container, Kind string
	Records         int
}

// Record is one item that is stored about a user. It contains no tokens, keys or password hashes.
type Record struct {
	Type Type
	// Container is the space, project or index. It is empty for types that have no containers.
	Container string
	// Kind says what the record is, such as "inbox".
	Kind string
	// Data is the record as a JSON object, with the fields that it has in the REST API of its type.
	Data map[string]any
}

// Erasure is the result of a complete erasure.
type Erasure struct {
	// Types has one entry for each requested type.
	Types []TypeErasure
}

// TypeErasure is the result of an erasure in one data type.
type TypeErasure struct {
	Type Type
	// Restricted is set if the client's grants do not match all containers of the type. The user was not erased from the others.
	Restricted bool
}

// maxCallTime is how much longer than other calls a node may work on these.
const maxCallTime = time.Minute

// Service counts, exports and erases the data of users. It is safe for concurrent use.
type Service struct{ api pb.UsersClient }

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Users instead.
func New(cc grpc.ClientConnInterface) *Service {
	return &Service{api: pb.NewUsersClient(conn.Of(cc).Retrying())}
}

// Get counts the records of a user in the given types, or in all if there are none. An unknown user has no records, which is not an
// error.
func (s *Service) Get(ctx context.Context, userID string, types ...Type) (*Summary, error) {
	resp, err := s.api.GetUser(ctx, &pb.GetUserRequest{UserId: userID, Types: typeNames(types)}, conn.MayTake(maxCallTime))
	if err != nil {
		return nil, err
	}

	summary := &Summary{}
	for _, t := range resp.Types {
		entry := TypeSummary{Type: Type(t.Type), Records: int(t.Records), Restricted: t.Restricted}
		for _, c := range t.Counts {
			entry.Counts = append(entry.Counts, Count{Container: c.Container, Kind: c.Kind, Records: int(c.Records)})
		}
		summary.Types = append(summary.Types, entry)
	}
	return summary, nil
}

// Export yields the records of a user in the given types, or in all if there are none. It holds one page in memory at a time, and
// is not a snapshot. To find out whether the client's grants cover all records, see [TypeSummary.Restricted].
func (s *Service) Export(ctx context.Context, userID string, types ...Type) iter.Seq2[*Record, error] {
	names := typeNames(types)
	all := conn.Pages("", func(token string) ([]*pb.UserRecord, string, error) {
		page, err := s.api.ExportUser(ctx, &pb.ExportUserRequest{UserId: userID, Types: names, PageToken: token}, conn.MayTake(maxCallTime))
		return page.GetRecords(), page.GetNextPageToken(), err
	})

	return conn.Convert(all, func(r *pb.UserRecord) *Record {
		return &Record{Type: Type(r.Type), Container: r.Container, Kind: r.Kind, Data: r.Data.AsMap()}
	})
}

// Erase erases the records of a user in the given types. At least one type, or All, is required. An unknown user is not an error. If
// the erasure is incomplete, the error is a client.ErrConflict for files that are under retention, and otherwise a
// client.ErrOutcomeUnknown. It is safe to repeat.
func (s *Service) Erase(ctx context.Context, userID string, types ...Type) (*Erasure, error) {
	resp, err := s.api.EraseUser(ctx, &pb.EraseUserRequest{UserId: userID, Types: typeNames(types)}, conn.MayTake(maxCallTime))
	if err != nil {
		return nil, err
	}

	erasure := &Erasure{}
	for _, t := range resp.Types {
		erasure.Types = append(erasure.Types, TypeErasure{Type: Type(t.Type), Restricted: t.Restricted})
	}
	return erasure, nil
}

func typeNames(types []Type) []string {
	names := make([]string, len(types))
	for i, t := range types {
		names[i] = string(t)
	}
	return names
}
