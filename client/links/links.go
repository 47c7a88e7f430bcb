// Package links creates, resolves and changes short links. To use it, call client.Client.Links.
package links

import (
	"context"
	"math/rand/v2"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses. links.proto describes their fields.
type (
	Link            = pb.Link
	CreateRequest   = pb.CreateRequest
	ResolveRequest  = pb.ResolveRequest
	UpdateRequest   = pb.UpdateRequest
	DeleteRequest   = pb.DeleteRequest
	DeleteResponse  = pb.DeleteResponse
	TakeDownRequest = pb.TakeDownRequest
	QRCodeRequest   = pb.QRCodeRequest
	Image           = pb.Image
	Rule            = pb.Rule
	UTM             = pb.UTM
	Imported        = pb.Imported
)

// The numbers of the operations in frames, as in package rpc/types/links.
var (
	opCreate   = conn.Op{Type: 6, Number: 1}
	opUpdate   = conn.Op{Type: 6, Number: 2}
	opDelete   = conn.Op{Type: 6, Number: 3}
	opTakeDown = conn.Op{Type: 6, Number: 4}
	opResolve  = conn.Op{Type: 6, Number: 64}
)

// Links manages the short links of a cluster. It is safe for concurrent use.
type Links struct{ c *conn.Conn }

// New is for package client. Programs call client.Client.Links.
func New(c *conn.Conn) *Links { return &Links{c} }

// Create creates a link. If q.Alias is empty, the short code is random. If the alias is taken, the error is an
// ErrConflict.
func (l *Links) Create(ctx context.Context, q *CreateRequest) (*Link, error) {
	if q.Alias != "" {
		return conn.Do[Link](ctx, l.c, opCreate, q)
	}

	made := new(Link)

	// The node draws a code that belongs to the shard. A random slot spreads links evenly.
	if err := l.c.ExecuteInto(ctx, l.c.ShardAt(uint16(rand.Uint32())), opCreate, q, made); err != nil {
		return nil, err
	}
	return made, nil
}

// Resolve returns the link with a short code, also for 30 days after it has expired. If there is none, the error is an
// ErrNotFound.
func (l *Links) Resolve(ctx context.Context, q *ResolveRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opResolve, q)
}

// Update changes the fields of a link that are set in q, and returns the link.
func (l *Links) Update(ctx context.Context, q *UpdateRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opUpdate, q)
}

// Delete deletes a link.
func (l *Links) Delete(ctx context.Context, q *DeleteRequest) (*DeleteResponse, error) {
	return conn.Do[DeleteResponse](ctx, l.c, opDelete, q)
}

// TakeDown stops a link in a way that Update cannot undo, or ends such a takedown. It returns when no live node redirects
// to the link any more.
func (l *Links) TakeDown(ctx context.Context, q *TakeDownRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opTakeDown, q)
}

// QRCode returns the short URL of a link as a QR code.
func (l *Links) QRCode(ctx context.Context, q *QRCodeRequest) (*Image, error) {
	return conn.Call(ctx, l.c, conn.ReadOnly, l.api().QRCode, q)
}

func (l *Links) api() pb.LinksClient { return pb.NewLinksClient(l.c) }
