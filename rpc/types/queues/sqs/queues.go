package sqs

import (
	"cmp"
	"context"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// validQueueName is the SQS rule for queue names, extended with the slash and the colon that tenant prefixes often contain.
var validQueueName = regexp.MustCompile(`^[\w/:-]{1,80}$|^[\w/:-]{1,75}\.fifo$`)

const (
	maxListed = 1000
	// purgeWait is how long PurgeQueue waits for the job that deletes the messages. A job that takes longer continues in the background.
	purgeWait = 3 * time.Second
)

type createQueueRequest struct {
	QueueName  string
	Attributes map[string]string
	Tags       map[string]string `json:"tags"`
}

func (c *call) createQueue(ctx context.Context, req *createQueueRequest) (*queueRef, error) {
	name := req.QueueName
	isFIFO, err := strconv.ParseBool(cmp.Or(req.Attributes["FifoQueue"], "false"))
	switch {
	case err != nil:
		return nil, fail(invalidAttribute, "the attribute FifoQueue must be true or false")
	case !validQueueName.MatchString(name):
		return nil, fail(invalidParameter, "QueueName must have 1 to 80 letters, digits and characters of _-/:, which .fifo may follow")
	case isFIFO != queues.IsFIFO(name):
		return nil, fail(invalidParameter, "a name ends with .fifo if and only if the attribute FifoQueue is true")
	}

	wanted, err := parseAttributes(name, req.Attributes)
	if err != nil {
		return nil, err
	}

	var found *state.SQSQueue
	err = c.local.Observe(ctx, pb.Queues_GetQueue_FullMethodName, name, &pb.QueueRequest{Queue: name}, func() (err error) {
		found, err = c.engine.SQSQueue(ctx, name)
		return err
	})

	switch {
	case err != nil:
		return nil, err
	case found.Deleting:
		return nil, fail(queueDeletedRecently, "the queue %q is still being deleted: try again in a moment", name)
	// A queue that was never configured through SQS has no attributes that could conflict, so it is configured below.
	case found.Exists && (found.Settings.CreatedAt != 0 || proto.Size(wanted)+len(req.Tags) == 0):
		return &queueRef{c.urlOf(name)}, cmp.Or(c.checkSameAttributes(name, found.Settings, wanted), c.checkSameTags(ctx, name, req.Tags))
	}

	if err := c.configure(ctx, &pb.ConfigureRequest{Queue: name, Sqs: wanted, KeepSqs: true, Tags: req.Tags}); err != nil {
		return nil, err
	}

	settings, err := c.settingsOf(ctx, name) // another call may have created the queue first
	if err != nil {
		return nil, err
	}
	return &queueRef{c.urlOf(name)}, c.checkSameAttributes(name, settings, wanted)
}

// checkSameAttributes returns an error if a setting in wanted differs from the queue's current one. Unset fields are ignored.
func (c *call) checkSameAttributes(queue string, current *state.SQSSettings, wanted *pb.SQSSettings) error {
	present := c.currentAttributes(queue, current)
	given := c.attributesOf(queue, wanted)
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if present[name] != given[name] {
			return fail(queueNameExists, "the queue %q exists with another value of the attribute %s", queue, name)
		}
	}
	return nil
}

func (c *call) configure(ctx context.Context, req *pb.ConfigureRequest) error {
	_, err := callAPI[*pb.Queue](ctx, c, pb.Queues_Configure_FullMethodName, req)
	if err != nil && serve.KindOf(err) == serve.Invalid {
		return fail(invalidAttribute, "%v", err)
	}
	return err
}

// withLookupAccess returns a context in which the client may also read the queues that it may send to, because producers such as Celery
// look up a queue before they send. Use it only for calls that describe queues, never for one that returns messages.
func withLookupAccess(ctx context.Context) context.Context {
	client := access.From(ctx)
	if client == nil {
		return ctx
	}

	reader := *client
	reader.Grants = slices.Clone(client.Grants)
	for _, g := range client.Grants {
		if g.Role == access.Send && (g.Area == access.Queues || g.Area == access.Everything) {
			reader.Grants = append(reader.Grants, access.Grant{Role: access.Read, Area: access.Queues, Pattern: g.Pattern})
		}
	}
	return access.With(ctx, &reader)
}

type listQueuesRequest struct {
	QueueNamePrefix, NextToken string
	MaxResults                 *int
}

type listQueuesResult struct {
	QueueURLs []string `json:"QueueUrls,omitempty"`
	NextToken string   `json:",omitempty"`
}

func (c *call) listQueues(ctx context.Context, req *listQueuesRequest) (*listQueuesResult, error) {
	size, err := inRange("MaxResults", req.MaxResults, 1, maxListed, maxListed)
	if err != nil {
		return nil, err
	}

	request := &pb.ListQueuesRequest{Prefix: req.QueueNamePrefix, PageToken: req.NextToken, PageSize: uint32(size)}
	page, err := callAPI[*pb.ListQueuesResponse](withLookupAccess(ctx), c, pb.Queues_ListQueues_FullMethodName, request)
	resp := &listQueuesResult{NextToken: page.GetNextPageToken()}
	for _, queue := range page.GetQueues() {
		resp.QueueURLs = append(resp.QueueURLs, c.urlOf(queue.Queue))
	}
	return resp, err
}

// inRange returns the value of an optional parameter, or fallback if it is absent. It returns an error if the value is not between
// lo and hi.
func inRange(name string, value *int, lo, hi, fallback int) (int, error) {
	if value != nil && (*value < lo || *value > hi) {
		return 0, fail(invalidParameter, "%s is %d, but must be %d to %d", name, *value, lo, hi)
	}
	return *cmp.Or(value, &fallback), nil
}

type getQueueURLRequest struct {
	QueueName string
	// Owner is ignored, like the account id in queue URLs.
	Owner string `json:"QueueOwnerAWSAccountId"`
}

func (c *call) getQueueURL(ctx context.Context, req *getQueueURLRequest) (*queueRef, error) {
	if err := queues.CheckName("QueueName", req.QueueName); err != nil {
		return nil, err
	}

	_, err := c.settingsOf(withLookupAccess(ctx), req.QueueName)
	return &queueRef{c.urlOf(req.QueueName)}, err
}

// resolveQueue returns the name and the settings of the queue in a request, or an error if the queue does not exist.
func (c *call) resolveQueue(ctx context.Context, req *queueRef) (string, *state.SQSSettings, error) {
	name, err := req.name()
	if err != nil {
		return "", nil, err
	}
	settings, err := c.settingsOf(ctx, name)
	return name, settings, err
}

type getAttributesRequest struct {
	queueRef
	AttributeNames []string
}

type getAttributesResult struct {
	Attributes map[string]string `json:",omitempty"`
}

func (c *call) getQueueAttributes(ctx context.Context, req *getAttributesRequest) (*getAttributesResult, error) {
	lookupCtx := withLookupAccess(ctx)
	name, settings, err := c.resolveQueue(lookupCtx, &req.queueRef)
	if err != nil {
		return nil, err
	}

	info, err := callAPI[*pb.Queue](lookupCtx, c, pb.Queues_GetQueue_FullMethodName, &pb.QueueRequest{Queue: name})
	if err != nil {
		return nil, err
	}

	all := c.allAttributes(info, settings)
	if !access.From(ctx).May(access.Read, access.Queues, name) {
		all["RedrivePolicy"] = "" // it names another queue
	}

	for _, name := range req.AttributeNames {
		if _, known := all[name]; !known && name != "All" {
			return nil, fail(invalidAttributeName, "queues have no attribute %.100s", name)
		}
	}
	return &getAttributesResult{selectAttributes(all, req.AttributeNames)}, nil
}

// selectAttributes returns the named attributes, or all of them for the name All. It omits empty attributes and ignores unknown names.
func selectAttributes(all map[string]string, names []string) map[string]string {
	wantsAll := slices.Contains(names, "All")
	maps.DeleteFunc(all, func(name, value string) bool { return value == "" || (!wantsAll && !slices.Contains(names, name)) })
	return all
}

type setAttributesRequest struct {
	queueRef
	Attributes map[string]string
}

func (c *call) setQueueAttributes(ctx context.Context, req *setAttributesRequest) (empty, error) {
	name, _, err := c.resolveQueue(ctx, &req.queueRef)
	if err != nil {
		return empty{}, err
	}
	if len(req.Attributes) == 0 {
		return empty{}, fail(missingParameter, "the request needs the parameter Attributes")
	}

	changes, err := parseAttributes(name, req.Attributes)
	if err != nil {
		return empty{}, err
	}
	return empty{}, c.configure(ctx, &pb.ConfigureRequest{Queue: name, Sqs: changes})
}

func (c *call) purgeQueue(ctx context.Context, req *queueRef) (empty, error) {
	name, _, err := c.resolveQueue(ctx, req)
	if err != nil {
		return empty{}, err
	}

	job, err := callAPI[*pb.Job](ctx, c, pb.Queues_StartJob_FullMethodName, &pb.JobRequest{Queue: name, Action: "delete", All: true, Force: true})
	if err != nil {
		return empty{}, err
	}

	ctx, cancel := context.WithTimeout(ctx, purgeWait)
	defer cancel()

	for job != nil && !job.Done && sleep.For(ctx, 50*time.Millisecond) == nil {
		job, _ = callAPI[*pb.Job](ctx, c, pb.Queues_GetJob_FullMethodName, &pb.GetJobRequest{Queue: name, JobId: job.JobId})
	}
	return empty{}, nil
}

func (c *call) deleteQueue(ctx context.Context, req *queueRef) (empty, error) {
	name, _, err := c.resolveQueue(ctx, req)
	if err == nil {
		_, err = callAPI[*pb.Deleted](ctx, c, pb.Queues_DeleteQueue_FullMethodName, &pb.DeleteQueueRequest{Queue: name, Force: true})
	}
	return empty{}, err
}
