// Package activity is the service for activity events. It implements user erasure, the event stream and exports. Package collect
// ingests events, package store stores them, package leader flushes them to Parquet files, and package query runs queries.
package activity

import (
	"context"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/collect"
	"github.com/holdfastdb/holdfast/rpc/types/activity/leader"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/query"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// Area is the grant area for activity events. Grants in it refer to projects by name.
const Area = project.Area

// Type declares the data type.
var Type = serve.Type{
	Area:     Area,
	Title:    "activity events",
	HasSend:  true,
	State:    machine.Type(),
	Services: []protoreflect.FullName{"holdfast.activity.v1.Activity"},
	JSON:     restJSON{},
	Routes: []serve.Route{
		{Pattern: collect.SendRoute, AnyOrigin: true}, {Pattern: collect.SettingsRoute, AnyOrigin: true}, {Pattern: fileRoute, AnyOrigin: true},
	},
	Transfers: []string{collect.SendRoute, fileRoute},
	Settings:  []serve.AnySettingKind{project.Settings, keySettings},
	Open:      open,
}

// maxWaiting is the maximum number of calls per node that may wait concurrently for stream events or for an export.
const maxWaiting = 256

type service struct {
	env       serve.Env
	projects  *project.Set
	store     *store.Store
	tickets   *ticket.Keeper
	downloads *blobs.Downloads
	collector *collect.Collector
	queries   *query.Engine
	waiting   tenant.Semaphore
}

func open(env serve.Env) (_ *serve.Service, err error) {
	s := &service{env: env, waiting: tenant.Semaphore{Max: maxWaiting}}
	if s.store, err = store.Open(env); err != nil {
		return nil, err
	}

	if s.projects, err = project.Open(env, s.store.Blobs.HasBucket()); err != nil {
		return nil, err
	}

	if s.tickets, err = ticket.NewKeeper(env, keySettings); err != nil {
		return nil, err
	}

	s.collector, s.queries = collect.New(env, s.projects, s.store), query.New(env, s.store)
	s.downloads = blobs.NewDownloads(s.store.Blobs, env.Memory)

	leader.Start(env, s.projects, s.store)
	return &serve.Service{
		Ops:              s.ops(),
		Caps:             []serve.Cap{s.projects.Cap(), s.queries.Cap(), {Name: "activity_waiting", Max: maxWaiting, Used: s.waiting.Used}},
		HealthIssues:     func() []serve.HealthIssue { return append(s.store.Blobs.HealthIssues(), s.queries.HealthIssues()...) },
		RotateSigningKey: s.rotateSigningKey,
		UserData:         s.userData(),
	}, nil
}

func (s *service) ops() []serve.Op {
	const getProject = pb.Activity_GetProject_FullMethodName
	named := (*pb.ActivityRequest).GetProject
	return []serve.Op{
		serve.On(serve.Handled("PutProject", 0, serve.Admin, serve.ConfigChange, s.projects.Put), (*pb.ActivityProject).GetProject).WithAuditDiff(getProject),
		serve.On(serve.Handled("GetProject", 0, serve.Read, serve.Traffic, s.projects.Get), named),
		serve.On(serve.Handled("GetUsage", 0, serve.Read, serve.Traffic, withProject(s, s.usage)), named).Since(fsm.IsolationLevel),
		serve.On(serve.Handled("DeleteProject", 0, serve.Admin, serve.ConfigChange, s.deleteProject), (*pb.DeleteActivityProjectRequest).GetProject).WithAuditDiff(getProject),
		serve.Handled("ListProjects", 0, serve.Read, serve.Traffic, s.projects.List).Filtered(),
		serve.On(serve.Handled("Import", 0, serve.Send, serve.Traffic, s.collector.Import), (*pb.ActivityImportRequest).GetProject).
			ReplaysCommands(),
		serve.On(serve.Handled("Query", 0, serve.Read, serve.DataRead, withProject(s, s.queries.Query)), (*pb.ActivityQuestion).GetProject),
		serve.On(serve.Handled("GetPerson", 0, serve.Read, serve.DataRead, withProject(s, s.queries.Person)), (*pb.ActivityPersonRequest).GetProject),
		serve.On(serve.Handled("ErasePerson", 0, serve.Write, serve.DataChange, withProject(s, s.erase)), (*pb.EraseActivityPersonRequest).GetProject).
			ReplaysCommands(),
		serve.On(serve.Handled("GetDeletions", 0, serve.Read, serve.Traffic, withProject(s, s.deletions)), named),
		serve.On(serve.Handled("Stream", 0, serve.Read, serve.Traffic, withProject(s, s.stream)), (*pb.ActivityStreamRequest).GetProject),
		serve.On(serve.Handled("ListRejected", 0, serve.Read, serve.Traffic, withProject(s, s.rejected)), named),
		serve.On(serve.Handled("Export", 0, serve.Write, serve.DataChange, withProject(s, s.export)), (*pb.ActivityExportRequest).GetProject),
		serve.On(serve.Handled("DropFile", 0, serve.Admin, serve.DataChange, withProject(s, s.dropFile)), (*pb.ActivityFileRequest).GetProject),

		serve.HTTP(collect.SendRoute, serve.Write, serve.Traffic, s.collector.Send).Public().HonorsKey(),
		serve.HTTP(collect.SettingsRoute, serve.Read, serve.Traffic, s.collector.Settings).Public(),
		serve.HTTP(fileRoute, serve.Read, serve.Traffic, s.download).Public(),
	}
}

// withProject adapts f into a handler that first looks up the project named in the request.
func withProject[Q interface{ GetProject() string }, R any](s *service, f func(context.Context, *project.Project, Q) (*R, error)) func(context.Context, Q) (*R, error) {
	return func(ctx context.Context, req Q) (*R, error) {
		p, err := s.projects.Find(ctx, req.GetProject())
		if err != nil {
			return nil, err
		}
		return f(ctx, p, req)
	}
}

func (s *service) deleteProject(ctx context.Context, req *pb.DeleteActivityProjectRequest) (*pb.DeletedActivityProject, error) {
	return &pb.DeletedActivityProject{}, s.projects.Delete(ctx, req, s.store.Drop)
}

func (s *service) usage(ctx context.Context, p *project.Project, _ *pb.ActivityRequest) (*pb.ActivityUsage, error) {
	used, err := s.store.UsedBytes(ctx, p)
	return &pb.ActivityUsage{UsedBytes: used, QuotaBytes: p.Settings.GetQuotaBytes()}, err
}
