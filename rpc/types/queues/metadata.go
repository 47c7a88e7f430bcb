package queues

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file validates the settings that describe a queue without changing its behavior: tags, and some attributes of SQS.

// The limits of SQS for a tag, in characters.
const (
	maxTagKey   = 128
	maxTagValue = 256
)

// topicEncrypted asks a node whether it encrypts its data at rest. The response is "true" or "false".
const topicEncrypted = "queues/encrypted"

// tags validates a change of tags, and returns those to set, sorted by key.
func (c *checker) tags(set map[string]string, remove []string) (pairs []*state.Pair) {
	c.AtMost("tags", len(set), queues.MaxTags, "entries")
	c.AtMost("remove_tags", len(remove), queues.MaxTags, "entries")
	if c.Err != nil {
		return nil
	}

	for _, key := range remove {
		c.tag(key, "")
		if _, isSet := set[key]; isSet {
			c.Failf("the tag %q is both set and removed", key)
		}
	}

	for _, key := range slices.Sorted(maps.Keys(set)) {
		c.tag(key, set[key])
		pairs = append(pairs, &state.Pair{Key: key, Value: set[key]})
	}
	return pairs
}

func (c *checker) tag(key, value string) {
	if key == "" {
		c.Failf("the key of a tag is empty")
	}

	c.AtMost("the key of a tag", utf8.RuneCountInString(key), maxTagKey, "characters")
	c.AtMost("the value of a tag", utf8.RuneCountInString(value), maxTagValue, "characters")
	c.Add(serve.CheckLongText("the key of a tag", key, maxTagKey*utf8.UTFMax))
	c.Add(serve.CheckLongText("the value of a tag", value, maxTagValue*utf8.UTFMax))
}

// checkMetadataLevel returns an error if req has a field that some node of the cluster cannot store yet.
func (e *Engine) checkMetadataLevel(req *pb.ConfigureRequest) error {
	s := req.Sqs
	switch {
	case serve.AllHaveLevel(e.node, fsm.MessagesLevel):
		return nil
	case len(req.Tags)+len(req.RemoveTags) > 0:
		return fmt.Errorf("%w: tags", fsm.ErrTooNew)
	case s != nil && (s.Encrypted != nil || s.ThroughputPerGroup != nil || s.KeyReusePeriod != nil || s.AllowAllRedrives != nil):
		return fmt.Errorf("%w: the SQS attributes for encryption, throughput and redrive permissions", fsm.ErrTooNew)
	}
	return nil
}

// EncryptsAtRest reports whether this node encrypts its data directory.
func (e *Engine) EncryptsAtRest() bool {
	node, ok := e.node.(interface{ EncryptionKey() (uint32, bool) })
	if !ok {
		return false
	}

	_, encrypts := node.EncryptionKey()
	return encrypts
}

func (e *Engine) serveEncrypted([]byte) ([]byte, error) {
	return strconv.AppendBool(nil, e.EncryptsAtRest()), nil
}

// checkAllNodesEncrypt returns an error unless every member encrypts its data at rest. Any of them may get a replica of a queue.
func (e *Engine) checkAllNodesEncrypt(ctx context.Context) (err error) {
	responses := e.node.Gather(ctx, topicEncrypted, nil)
	for _, member := range e.node.Topology().Members() {
		switch string(responses[member.ID]) {
		case "true":
		case "false":
			return serve.Invalidf("SqsManagedSseEnabled cannot be true, because not all nodes encrypt their data: start them with --encryption-keys")
		default:
			err = serve.Errorf(serve.Unavailable, "cannot confirm SqsManagedSseEnabled, because a node does not respond: retry when all are up")
		}
	}
	return err
}
