package suggest

import (
	"context"
	"time"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// User is what an index knows about a user.
type User struct {
	// Categories are the categories that the user prefers.
	Categories []string
	// Recent has the last 50 distinct searches, newest first, excluding banned ones.
	Recent []string
}

// Prefer replaces the categories that a user prefers, at most 32. Phrases in these categories rank higher for that user.
func (x *Index) Prefer(ctx context.Context, userID string, categories ...string) error {
	_, err := x.api.PutUser(ctx, &suggestpb.SuggestUser{Index: x.name, User: userID, Categories: categories})
	return err
}

// GetUser returns a user's categories and recent searches. An unknown user has none, which is not an error.
func (x *Index) GetUser(ctx context.Context, userID string) (*User, error) {
	resp, err := x.api.GetUser(ctx, &suggestpb.SuggestUserRequest{Index: x.name, User: userID})
	if err != nil {
		return nil, err
	}
	return &User{Categories: resp.Categories, Recent: resp.Recent}, nil
}

// EraseUser deletes a user's categories and searches. Erasing an unknown user is not an error.
func (x *Index) EraseUser(ctx context.Context, userID string) error {
	_, err := x.api.DeleteUser(ctx, &suggestpb.SuggestUserRequest{Index: x.name, User: userID})
	return err
}

// CreateTicketOptions are the options of [Index.CreateTicket].
type CreateTicketOptions struct {
	// TTL is how long the ticket is valid, rounded up to seconds. The default is an hour, the maximum a day.
	TTL time.Duration
	// ReadOnly makes a ticket that cannot report events. Put only such tickets into URLs.
	ReadOnly bool
}

// Ticket is a short-lived signed token that lets a browser act as one user.
type Ticket struct {
	// Token is what the browser sends as "Authorization: Bearer TOKEN", or in the query parameter "ticket".
	Token     string
	ExpiresAt time.Time
}

// CreateTicket returns a ticket with which a browser can get suggestions and report events as one user.
func (x *Index) CreateTicket(ctx context.Context, userID string, opts *CreateTicketOptions) (*Ticket, error) {
	o := orZero(opts)
	ttl, err := conn.CeilSeconds("TTL", o.TTL)
	if err != nil {
		return nil, err
	}

	resp, err := x.api.CreateTicket(ctx, &suggestpb.SuggestTicketRequest{Index: x.name, User: userID, Ttl: float64(ttl), ReadOnly: o.ReadOnly})
	if o.ReadOnly {
		resp, err = conn.RequireReadOnly(resp, err)
	}
	if err != nil {
		return nil, err
	}
	return &Ticket{Token: resp.Ticket, ExpiresAt: conn.TimeOf(resp.ExpiresAt)}, nil
}
