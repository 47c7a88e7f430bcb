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

// Operation numbers in frames. They must match rpc/types/links.
var (
	opCreate   = conn.Op{Type: 6, Number: 1}
	opUpdate   = conn.Op{Type: 6, Number: 2}
	opDelete   = conn.Op{Type: 6, Number: 3}
	opTakeDown = conn.Op{Type: 6, Number: 4}
	opResolve  = conn.Op{Type: 6, Number: 64}
)

// Links manages the short links of a cluster. It is safe for concurrent use.
type Links struct{ c *conn.Conn }

// New is used by package client. Applications call client.Client.Links instead.
func New(c *conn.Conn) *Links { return &Links{c} }

// Create creates a link. If req.Alias is empty, the short code is random. If the alias is taken, the error is an
// ErrConflict.
func (l *Links) Create(ctx context.Context, req *CreateRequest) (*Link, error) {
	if req.Alias != "" {
		return conn.Do[Link](ctx, l.c, opCreate, req)
	}

	link := new(Link)

	// The node generates a random short code that hashes to the receiving shard. Choosing the shard by a random hash slot spreads
	// links evenly.
	if err := l.c.ExecuteInto(ctx, l.c.ShardAt(uint16(rand.Uint32())), opCreate, req, link); err != nil {
		return nil, err
	}
	return link, nil
}

// Resolve looks up a link by its short code. An expired link remains readable for 30 days. If there is no such link, the
// error is an ErrNotFound.
func (l *Links) Resolve(ctx context.Context, req *ResolveRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opResolve, req)
}

// Update changes the fields of a link that are set in req, and returns the link.
func (l *Links) Update(ctx context.Context, req *UpdateRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opUpdate, req)
}

// Delete deletes a link.
func (l *Links) Delete(ctx context.Context, req *DeleteRequest) (*DeleteResponse, error) {
	return conn.Do[DeleteResponse](ctx, l.c, opDelete, req)
}

// TakeDown disables a link in a way that Update cannot undo, or lifts such a takedown. It returns once the change has
// taken effect on all live nodes.
func (l *Links) TakeDown(ctx context.Context, req *TakeDownRequest) (*Link, error) {
	return conn.Do[Link](ctx, l.c, opTakeDown, req)
}

// QRCode returns the short URL of a link as a QR code.
func (l *Links) QRCode(ctx context.Context, req *QRCodeRequest) (*Image, error) {
	return l.api().QRCode(ctx, req)
}

func (l *Links) api() pb.LinksClient { return pb.NewLinksClient(l.c.Retrying()) }
