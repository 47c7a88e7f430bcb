// Package files is the service for file uploads. It implements the API and authorization. Package store reads and writes content,
// package tus implements resumable uploads, and package leader schedules the processing steps.
package files

import (
	"errors"
	"net/http"
	"slices"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/leader"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
	"github.com/holdfastdb/holdfast/rpc/types/files/tus"
)

// Area is the grant area for files. Its patterns match space names.
const Area = secret.Area

// The HTTP routes that have handwritten handlers instead of gRPC methods.
const (
	putRoute        = "POST /api/v1/spaces/{space}/files"
	createRoute     = "POST /api/v1/spaces/{space}/uploads"
	describeRoute   = "OPTIONS /api/v1/spaces/{space}/uploads"
	contentRoute    = "GET /api/v1/files/{file_id}/content"
	derivedRoute    = "GET /api/v1/files/{file_id}/derived/{name}"
	putDerivedRoute = "PUT /api/v1/files/{file_id}/derived/{name}"
	shareRoute      = "GET " + secret.SharePath + "{share}"
	signedRoute     = "GET " + secret.SignedPath + "{token}"
	uploadPath      = secret.UploadPath + "{upload}"
)

// finalSlash is appended to the routes of the tus endpoint, because clients are often configured with a slash at its end.
const finalSlash = "/{$}"

// uploadRoutes are the routes of an upload URL. POST is for clients that use X-HTTP-Method-Override.
var uploadRoutes = []string{"HEAD " + uploadPath, "PATCH " + uploadPath, "DELETE " + uploadPath, "POST " + uploadPath}

// Type declares the data type.
var Type = serve.Type{
	Area:      Area,
	Title:     "files",
	State:     machine.Type(),
	Services:  []protoreflect.FullName{"holdfast.files.v1.Files"},
	Routes:    routes(),
	Transfers: slices.Concat(uploadRoutes, []string{putRoute, createRoute, createRoute + finalSlash, contentRoute, derivedRoute, putDerivedRoute, shareRoute, signedRoute}),
	Settings:  []serve.AnySettingKind{space.Settings, secret.Settings},
	Open:      open,
}

// routes returns the routes that browsers may call directly: with a ticket, or with a signature in the URL.
func routes() []serve.Route {
	all := []serve.Route{
		{Pattern: putRoute, Ticket: true},
		{Pattern: createRoute, Ticket: true},
		{Pattern: createRoute + finalSlash, Ticket: true},
		{Pattern: describeRoute, Ticket: true},
		{Pattern: describeRoute + finalSlash, Ticket: true},
		{Pattern: "GET /api/v1/spaces/{space}/files", Ticket: true},
		{Pattern: "GET /api/v1/spaces/{space}/owners/{owner}/usage", Ticket: true},
		{Pattern: "GET /api/v1/files/{file_id}", Ticket: true},
		{Pattern: "PATCH /api/v1/files/{file_id}", Ticket: true},
		{Pattern: "DELETE /api/v1/files/{file_id}", Ticket: true},
		{Pattern: "POST /api/v1/files/{file_id}/shares", Ticket: true},
		{Pattern: "DELETE /api/v1/files/{file_id}/shares/{share_id}", Ticket: true},
		{Pattern: contentRoute, Ticket: true, TicketOptional: true},
		{Pattern: derivedRoute, Ticket: true, TicketOptional: true},
	}

	for _, pattern := range slices.Concat(uploadRoutes, []string{shareRoute, signedRoute}) {
		all = append(all, serve.Route{Pattern: pattern, AnyOrigin: true})
	}
	return all
}

type service struct {
	node   serve.Node
	table  *serve.Table
	signer *secret.Signer
	spaces *space.Set
	store  *store.Store
	tus    *tus.Server
}

func open(env serve.Env) (*serve.Service, error) {
	blobStore, err := blobs.Open(env, new(machine.Type()))
	if err != nil {
		return nil, err
	}

	s := &service{node: env.Node, table: env.Table}
	if s.signer, err = secret.Open(env); err != nil {
		return nil, err
	}

	if s.spaces, err = space.Open(env, s.signer, blobStore.HasBucket()); err != nil {
		return nil, err
	}

	s.store = store.New(env, blobStore, s.spaces)

	if s.tus, err = tus.New(env, s.store, s.spaces, s.signer); err != nil {
		return nil, err
	}

	leader.Start(env, blobStore, s.spaces, s.signer)
	return &serve.Service{
		Ops: s.ops(), Redeem: s.spaces.Redeem,
		Caps: []serve.Cap{s.spaces.Cap()}, Effects: s.spaces.Effects, HealthIssues: blobStore.HealthIssues,
		PausedWork: s.spaces.HeldWork, RotateSigningKey: s.signer.Rotate, UserData: s.userData(),
	}, nil
}

func (s *service) ops() []serve.Op {
	const getSpace = pb.Files_GetSpace_FullMethodName
	spaceOfRequest := (*pb.FileSpaceRequest).GetSpace
	spaceInPath := func(r *http.Request) string { return r.PathValue("space") }
	ops := []serve.Op{
		serve.On(serve.Handled("PutSpace", 0, serve.Admin, serve.ConfigChange, s.putSpace), (*pb.FileSpace).GetSpace).WithAuditDiff(getSpace),
		serve.On(serve.Handled("GetSpace", 0, serve.Read, serve.Traffic, s.spaces.Get), spaceOfRequest),
		serve.On(serve.Handled("DeleteSpace", 0, serve.Admin, serve.ConfigChange, s.deleteSpace), (*pb.DeleteFileSpaceRequest).GetSpace).WithAuditDiff(getSpace),
		serve.Handled("ListSpaces", 0, serve.Read, serve.Traffic, s.spaces.List).Filtered(),
		serve.On(serve.Handled("GetUsage", 0, serve.Read, serve.Traffic, s.usage), spaceOfRequest),
		serve.On(serve.Handled("GetOwnerUsage", 0, serve.Read, serve.Traffic, s.ownerUsage), (*pb.FileOwnerRequest).GetSpace),
		serve.On(serve.Handled("CreateTicket", 0, serve.Write, serve.Traffic, s.createTicket), (*pb.FileTicketRequest).GetSpace),
		serve.On(serve.Handled("SignURLs", 0, serve.Read, serve.DataRead, s.signURLs), (*pb.SignFileURLsRequest).GetSpace),
		serve.On(serve.Handled("ListFiles", 0, serve.Read, serve.DataRead, s.list), (*pb.ListFilesRequest).GetSpace),
		serve.On(serve.Handled("RerunSpaceStep", 0, serve.Admin, serve.DataChange, s.rerunSpaceStep), (*pb.RerunSpaceStepRequest).GetSpace).Since(machine.ReviewLevel),
		serve.On(serve.Handled("ListDamagedFiles", 0, serve.Admin, serve.DataRead, s.listDamaged), (*pb.ListDamagedFilesRequest).GetSpace),

		// These requests contain a file id but no space, so the shard authorizes them against the file's space. It returns NotFound to other tenants,
		// which hides whether the file exists.
		serve.Planned("GetFile", 0, serve.Read, serve.Traffic, s.planGet).Filtered(),
		serve.Handled("GetThumbnail", 0, serve.Read, serve.Traffic, s.thumbnail).Filtered(),
		serve.Planned("UpdateFile", 0, serve.Write, serve.DataChange, s.planUpdate).Filtered().ReplaysCommands(),
		serve.Planned("DeleteFile", 0, serve.Write, serve.DataChange, planDelete).Filtered().ReplaysCommands(),
		serve.Planned("CreateShare", 0, serve.Write, serve.DataChange, s.planShare).Filtered().WithoutStoredResponse(),
		serve.Planned("DeleteShare", 0, serve.Write, serve.DataChange, planDeleteShare).Filtered().ReplaysCommands(),
		serve.Planned("ReportStep", 0, serve.Admin, serve.Traffic, s.planReport).Filtered().ReplaysCommands(),
		serve.Handled("RerunStep", 0, serve.Admin, serve.DataChange, s.rerunStep).Filtered().Since(machine.ReviewLevel),

		serve.On(serve.HTTP(putRoute, serve.Write, serve.Traffic, withStatus(s.put)), spaceInPath).HonorsKey(),
		serve.On(serve.HTTP(createRoute, serve.Write, serve.Traffic, s.tus.Create), spaceInPath).HonorsKey(),
		serve.On(serve.HTTP(createRoute+finalSlash, serve.Write, serve.Traffic, s.tus.Create), spaceInPath).HonorsKey(),
		serve.HTTP(putDerivedRoute, serve.Admin, serve.Traffic, withStatus(s.putDerived)).Filtered().HonorsKey(),
		serve.On(serve.HTTP(describeRoute, serve.Read, serve.Traffic, s.tus.Describe), spaceInPath),
		serve.On(serve.HTTP(describeRoute+finalSlash, serve.Read, serve.Traffic, s.tus.Describe), spaceInPath),
		serve.HTTP(contentRoute, serve.Read, serve.Traffic, withStatus(s.content)).Public(),
		serve.HTTP(derivedRoute, serve.Read, serve.Traffic, withStatus(s.content)).Public(),
		serve.HTTP(shareRoute, serve.Read, serve.Traffic, withStatus(s.shared)).Public(),
		serve.HTTP(signedRoute, serve.Read, serve.Traffic, withStatus(s.signed)).Public(),
	}

	// tus clients send one idempotency key with all requests of an upload. These need no record to take effect once: the URL
	// names one upload forever, and an append names its offset.
	for _, pattern := range uploadRoutes {
		ops = append(ops, serve.HTTP(pattern, serve.Write, serve.Traffic, s.tus.Continue).Public().HonorsKey())
	}
	return ops
}

// withStatus wraps a handler, so that a store.RejectedError is sent as a problem document with the error's own HTTP status.
func withStatus(h serve.Handler) serve.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		err := h(w, r)
		rejection, ok := errors.AsType[*store.RejectedError](err)
		if !ok {
			return err
		}

		kind := serve.Invalid
		switch rejection.Status {
		case http.StatusConflict, http.StatusForbidden, http.StatusPreconditionFailed:
			kind = serve.Conflict
		case http.StatusGone:
			kind = serve.NotFound
		}

		return &runtime.HTTPStatusError{HTTPStatus: rejection.Status, Err: serve.StatusOf(serve.Errorf(kind, "%s", rejection.Reason))}
	}
}
