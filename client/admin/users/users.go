// Package users counts, exports and erases what all data types store about one user of an application, for the GDPR's rights of
// access and erasure.
package users

import (
	"context"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/users"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The responses. users.proto describes their fields.
type (
	Summary = pb.UserSummary
	Record  = pb.UserRecord
	Erasure = pb.UserErasure
)

// All selects every type that has user data: "sessions", "links", "notifications", "files", "activity" and "suggest".
const All = "all"

// maxCallTime is how much longer than other calls a node may work on these.
const maxCallTime = time.Minute

// Users is the API for the data of users. A call fails with client.ErrPermission, and has no effect, unless the credential has a grant
// in each of the types. It covers only the spaces, projects and indexes that the grants match.
type Users struct{ api pb.UsersClient }

// New returns the API for a connection. Applications use client.Client.Users instead.
func New(c *conn.Conn) *Users { return &Users{pb.NewUsersClient(c.Retrying())} }

// Get counts the records of a user in the given types, or in all if there are none.
func (u *Users) Get(ctx context.Context, userID string, types ...string) (*Summary, error) {
	return u.api.GetUser(ctx, &pb.GetUserRequest{UserId: userID, Types: types}, conn.MayTake(maxCallTime))
}

// Export yields the records of a user in the given types, or in all if there are none. It holds one page in memory at a time, and
// is not a snapshot.
func (u *Users) Export(ctx context.Context, userID string, types ...string) iter.Seq2[*Record, error] {
	return conn.Pages("", func(token string) ([]*Record, string, error) {
		page, err := u.api.ExportUser(ctx, &pb.ExportUserRequest{UserId: userID, Types: types, PageToken: token}, conn.MayTake(maxCallTime))
		return page.GetRecords(), page.GetNextPageToken(), err
	})
}

// Erase erases the records of a user in the given types. At least one type, or All, is required. If the erasure is incomplete, the
// error is a client.ErrConflict for files that are under retention, and otherwise a client.ErrOutcomeUnknown. It is safe to repeat.
func (u *Users) Erase(ctx context.Context, userID string, types ...string) (*Erasure, error) {
	return u.api.EraseUser(ctx, &pb.EraseUserRequest{UserId: userID, Types: types}, conn.MayTake(maxCallTime))
}
