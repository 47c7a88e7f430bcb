package activity

import (
	"context"
	"iter"
	"time"

	"google.golang.org/grpc"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const day = 24 * time.Hour

// Service manages projects. [Service.Project] gives access to their events. It is safe for concurrent use.
type Service struct {
	c   *conn.Conn
	api activitypb.ActivityClient
}

// New returns the Service for the result of client.Client.Conn. Applications call client.Client.Activity instead.
func New(cc grpc.ClientConnInterface) *Service {
	c := conn.Of(cc)
	return &Service{c: c, api: activitypb.NewActivityClient(c.Retrying())}
}

// Project is a handle for the events of one project. It is safe for concurrent use.
type Project struct {
	c    *conn.Conn
	api  activitypb.ActivityClient
	name string
}

// Project returns a handle for a project, without calling the cluster. Create the project with [Service.ConfigureProject].
func (s *Service) Project(name string) *Project { return &Project{c: s.c, api: s.api, name: name} }

// GetUsage returns an [activitypb.ActivityUsage] with how many bytes the project stores, and its quota. A project that has reached its
// quota rejects new events with client.ErrExhausted.
func (p *Project) GetUsage(ctx context.Context) (*activitypb.ActivityUsage, error) {
	return p.api.GetUsage(ctx, &activitypb.ActivityRequest{Project: p.name})
}

// ProjectConfig holds the settings of a project. In [Service.ConfigureProject], a nil field keeps its value, or gets the default if the
// project is new.
type ProjectConfig struct {
	// Partitions is from 1 to 256, and cannot be changed later. The default is 4.
	Partitions *uint32
	// Retention is how long events are kept, in whole days. The default is 365 days, and 0 keeps them forever.
	Retention *time.Duration
	// DropProperties names the properties and traits, at any depth, that are removed before an event is stored. To empty the list, give
	// an empty slice that is not nil.
	DropProperties []string
	// EventsPerSecond is the rate limit of the write key, per node. The default is 200,000.
	EventsPerSecond *uint32
	// QuotaBytes is the storage quota; 0 means no limit. The default is 20 GiB, or 1 TiB if the nodes have a bucket.
	QuotaBytes *int64
}

// ProjectInfo describes a project.
type ProjectInfo struct {
	Name string
	ProjectConfig
	// WriteKey is the credential for Segment's and RudderStack's clients. It is public, and can only add events.
	WriteKey string
	// Revision changes with every ConfigureProject; see [ConfigureProjectOptions].
	Revision uint32
}

func (c ProjectConfig) request(name string) (*activitypb.ActivityProject, error) {
	req := &activitypb.ActivityProject{
		Project:         name,
		Partitions:      c.Partitions,
		DropProperties:  c.DropProperties,
		EventsPerSecond: c.EventsPerSecond,
		QuotaBytes:      c.QuotaBytes,

		// On the wire, an empty list is the same as an absent one.
		DropNoProperties: c.DropProperties != nil && len(c.DropProperties) == 0,
	}

	if c.Retention != nil {
		days, err := conn.Whole("Retention", *c.Retention, day)
		if err != nil {
			return nil, err
		}
		req.RetentionDays = &days
	}
	return req, nil
}

func projectInfoOf(project *activitypb.ActivityProject) *ProjectInfo {
	config := ProjectConfig{
		Partitions:      project.Partitions,
		DropProperties:  project.DropProperties,
		EventsPerSecond: project.EventsPerSecond,
		QuotaBytes:      project.QuotaBytes,
	}
	if project.RetentionDays != nil {
		config.Retention = new(time.Duration(*project.RetentionDays) * day)
	}
	return &ProjectInfo{Name: project.Project, ProjectConfig: config, WriteKey: project.WriteKey, Revision: project.GetRevision()}
}

// ConfigureProjectOptions are the options of [Service.ConfigureProject].
type ConfigureProjectOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the project has this revision. 0 means that it must not exist.
	IfRevision *uint32
	// NewWriteKey rotates the write key. The old key is revoked immediately.
	NewWriteKey bool
}

// ConfigureProject creates a project, or changes the settings that config gives and keeps the others.
func (s *Service) ConfigureProject(ctx context.Context, name string, config ProjectConfig, opts *ConfigureProjectOptions) (*ProjectInfo, error) {
	req, err := config.request(name)
	if err != nil {
		return nil, err
	}

	o := valueOf(opts)
	req.Revision = o.IfRevision
	req.NewWriteKey = o.NewWriteKey

	project, err := s.api.PutProject(ctx, req)
	if err != nil {
		return nil, err
	}
	return projectInfoOf(project), nil
}

// GetProject returns the settings and the write key of a project, or client.ErrNotFound.
func (s *Service) GetProject(ctx context.Context, name string) (*ProjectInfo, error) {
	project, err := s.api.GetProject(ctx, &activitypb.ActivityRequest{Project: name})
	if err != nil {
		return nil, err
	}
	return projectInfoOf(project), nil
}

// ListProjects yields the projects that the client may read, ordered by name.
func (s *Service) ListProjects(ctx context.Context) iter.Seq2[*ProjectInfo, error] {
	projects := conn.Pages("", func(token string) ([]*activitypb.ActivityProject, string, error) {
		resp, err := s.api.ListProjects(ctx, &activitypb.ListActivityProjectsRequest{PageToken: token})
		return resp.GetProjects(), resp.GetNextPageToken(), err
	})
	return conn.Convert(projects, projectInfoOf)
}

// DeleteProjectOptions are the options of [Service.DeleteProject].
type DeleteProjectOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the project has this revision.
	IfRevision *uint32
}

// DeleteProject deletes a project with all its events. If the project does not exist, the error is client.ErrNotFound. If the deletion
// fails midway, call DeleteProject again.
func (s *Service) DeleteProject(ctx context.Context, name string, opts *DeleteProjectOptions) error {
	_, err := s.api.DeleteProject(ctx, &activitypb.DeleteActivityProjectRequest{Project: name, Revision: valueOf(opts).IfRevision})
	return err
}

// valueOf returns *p, or the zero value if p is nil.
func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}
