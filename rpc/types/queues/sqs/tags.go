package sqs

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

type tagQueueRequest struct {
	queueRef
	Tags map[string]string
}

func (c *call) tagQueue(ctx context.Context, req *tagQueueRequest) (empty, error) {
	return empty{}, c.changeTags(ctx, &req.queueRef, &pb.ConfigureRequest{Tags: req.Tags})
}

type untagQueueRequest struct {
	queueRef
	TagKeys []string
}

func (c *call) untagQueue(ctx context.Context, req *untagQueueRequest) (empty, error) {
	return empty{}, c.changeTags(ctx, &req.queueRef, &pb.ConfigureRequest{RemoveTags: req.TagKeys})
}

// changeTags applies a request without a queue name to an existing queue.
func (c *call) changeTags(ctx context.Context, queue *queueRef, change *pb.ConfigureRequest) (err error) {
	if change.Queue, _, err = c.resolveQueue(ctx, queue); err != nil {
		return err
	}
	if len(change.Tags)+len(change.RemoveTags) == 0 {
		return fail(missingParameter, "the request needs at least one tag")
	}

	_, err = callAPI[*pb.Queue](ctx, c, pb.Queues_Configure_FullMethodName, change)
	return err
}

type listTagsResult struct {
	Tags map[string]string `json:",omitempty"`
}

func (c *call) listQueueTags(ctx context.Context, req *queueRef) (*listTagsResult, error) {
	name, _, err := c.resolveQueue(ctx, req)
	if err != nil {
		return nil, err
	}

	tags, err := c.tagsOf(ctx, name)
	return &listTagsResult{tags}, err
}

func (c *call) tagsOf(ctx context.Context, queue string) (map[string]string, error) {
	info, err := callAPI[*pb.Queue](ctx, c, pb.Queues_GetQueue_FullMethodName, &pb.QueueRequest{Queue: queue})
	return info.GetSettings().GetTags(), err
}

// checkSameTags returns an error unless the queue has all the tags in wanted.
func (c *call) checkSameTags(ctx context.Context, queue string, wanted map[string]string) error {
	if len(wanted) == 0 {
		return nil
	}

	present, err := c.tagsOf(ctx, queue)
	if err != nil {
		return err
	}

	for key, value := range wanted {
		if current, ok := present[key]; !ok || current != value {
			return fail(queueNameExists, "the queue %q exists with other tags: change them with TagQueue", queue)
		}
	}
	return nil
}
