package project

import (
	"cmp"
	"context"
	"crypto/rand"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	defaultPartitions, maxPartitions = 4, 256
	defaultRetention, maxRetention   = 365, 36_500 // days
	defaultRate, maxRate             = 200_000, 100_000_000
	maxName, maxDropped              = 128, 100
)

func checkName(name string) error {
	if strings.Contains(name, "*") {
		return serve.Invalidf("project must not contain *")
	}
	return check.Name("project", name, maxName)
}

func checkSettings(req *pb.ActivityProject) error {
	var c check.Fields
	c.Add(checkName(req.Project))
	c.Between("partitions", float64(req.GetPartitions()), 1, maxPartitions)
	c.Between("retention_days", float64(req.GetRetentionDays()), 0, maxRetention)
	c.Between("events_per_second", float64(req.GetEventsPerSecond()), 1, maxRate)
	c.AtMost("drop_properties", len(req.DropProperties), maxDropped, "entries")

	for _, name := range req.DropProperties {
		c.Add(check.Name("an entry of drop_properties", name, maxName))
	}
	return c.Err
}

func show(stored serve.Setting[*pb.StoredActivityProject]) *pb.ActivityProject {
	return proto.CloneOf(stored.Value.Project)
}

// Put implements PutProject.
func (s *Set) Put(ctx context.Context, req *pb.ActivityProject) (*pb.ActivityProject, error) {
	if err := quota.Check(s.node, req.QuotaBytes); err != nil {
		return nil, err
	}
	if req.DropNoProperties {
		req.Clear = append(req.Clear, "drop_properties")
	}

	old, p, err := s.containers.Put(ctx, req.Project, req.Revision, func(old *pb.StoredActivityProject) (*pb.StoredActivityProject, error) {
		return s.applyRequest(req, old)
	})
	if old != nil {
		warnAboutChanges(ctx, old.Project, p)
	}
	return p, err
}

// applyRequest returns the project that results from applying a request to old, which is nil for a new project.
func (s *Set) applyRequest(req *pb.ActivityProject, old *pb.StoredActivityProject) (*pb.StoredActivityProject, error) {
	stored := proto.CloneOf(old)
	if old == nil {
		stored = &pb.StoredActivityProject{Id: container.RandomBytes(pages.OwnerSize), Secret: container.RandomBytes(secretSize)}
		stored.Project = &pb.ActivityProject{
			Partitions: new(uint32(defaultPartitions)), RetentionDays: new(uint32(defaultRetention)),
			EventsPerSecond: new(uint32(defaultRate)), QuotaBytes: quota.Initial(s.node, s.hasBucket),
		}
	}

	p, err := container.Merge(stored.Project, req)
	if err != nil {
		return nil, err
	}
	if err := checkSettings(p); err != nil {
		return nil, err
	}

	switch partitions := stored.Project.GetPartitions(); {
	case old != nil && p.GetPartitions() != partitions:
		return nil, serve.Errorf(serve.Conflict, "the project has %d partitions, which cannot change: create another project", partitions)
	case p.WriteKey != stored.Project.WriteKey:
		return nil, serve.Invalidf("write_key cannot be chosen: leave it out, or set new_write_key")
	}

	if old == nil || req.NewWriteKey {
		p.WriteKey = access.WriteKeyPrefix + rand.Text()
	}

	// These fields are instructions, not settings.
	p.NewWriteKey = false
	p.DropNoProperties = false
	stored.Project = p
	return stored, nil
}

// warnAboutChanges warns about changes that lose events or protection.
func warnAboutChanges(ctx context.Context, old, p *pb.ActivityProject) {
	if days := p.GetRetentionDays(); days != 0 && days < cmp.Or(old.GetRetentionDays(), maxRetention+1) {
		serve.Warnf(ctx, "events that are older than %d days are hidden now, and deleted within a day", days)
	}
	if kept := without(old.DropProperties, p.DropProperties); len(kept) > 0 {
		serve.Warnf(ctx, "these properties are no longer dropped, and are stored from now on: %s", strings.Join(kept, ", "))
	}
	if len(without(p.DropProperties, old.DropProperties)) > 0 {
		serve.Warnf(ctx, "drop_properties applies to new events: stored ones keep their properties")
	}
	if p.WriteKey != old.WriteKey {
		serve.Warnf(ctx, "events that are sent with the old write key are rejected from now on")
	}
}

// without returns the names that are not in excluded.
func without(names, excluded []string) []string {
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(excluded, name) })
}

// Get implements GetProject.
func (s *Set) Get(ctx context.Context, req *pb.ActivityRequest) (*pb.ActivityProject, error) {
	return s.containers.Get(ctx, req.Project)
}

// List implements ListProjects.
func (s *Set) List(ctx context.Context, req *pb.ListActivityProjectsRequest) (*pb.ListActivityProjectsResponse, error) {
	page, next, err := s.containers.List(ctx, req.PageSize, req.PageToken)
	return &pb.ListActivityProjectsResponse{Projects: page, NextPageToken: next}, err
}

// Delete deletes a project, and calls drop to delete its events.
func (s *Set) Delete(ctx context.Context, req *pb.DeleteActivityProjectRequest, drop func(context.Context, *Project) error) error {
	return s.containers.DeleteWithData(ctx, req.Project, req.Revision, func(stored *pb.StoredActivityProject) error {
		return drop(ctx, newProject(stored))
	})
}
