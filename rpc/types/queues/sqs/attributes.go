package sqs

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	jsonv2 "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// This file converts between SQS queue attributes and Holdfast's queue settings.

// numericSettings returns pointers to the numeric settings in s, keyed by SQS attribute name.
func numericSettings(s *pb.SQSSettings) map[string]**uint32 {
	return map[string]**uint32{
		"VisibilityTimeout":             &s.VisibilityTimeout,
		"DelaySeconds":                  &s.Delay,
		"MessageRetentionPeriod":        &s.Retention,
		"MaximumMessageSize":            &s.MaxMessageBytes,
		"ReceiveMessageWaitTimeSeconds": &s.Wait,
	}
}

// parseAttributes converts the attributes that a client sets. Their ranges are validated later, by the queue API.
func parseAttributes(queue string, given map[string]string) (*pb.SQSSettings, error) {
	s := &pb.SQSSettings{}
	numbers := numericSettings(s)
	for _, name := range slices.Sorted(maps.Keys(given)) {
		var valid bool
		switch value := given[name]; {
		case numbers[name] != nil:
			n, err := strconv.ParseUint(value, 10, 32)
			*numbers[name], valid = new(uint32(n)), err == nil
		case name == "RedrivePolicy":
			valid = parseRedrivePolicy(value, s)
		case name == "ContentBasedDeduplication" && queues.IsFIFO(queue):
			on, err := strconv.ParseBool(value)
			s.DeduplicateByContent = &on
			valid = err == nil
		case name == "DeduplicationScope" && queues.IsFIFO(queue):
			s.DeduplicateInGroup = new(value == "messageGroup")
			valid = value == "messageGroup" || value == "queue"
		default:
			return nil, fail(invalidAttributeName, "Holdfast cannot set the attribute %.100s for this queue", name)
		}

		if !valid {
			return nil, fail(invalidAttribute, "%.200q is not a value of the attribute %s", given[name], name)
		}
	}

	return s, nil
}

// parseRedrivePolicy stores a policy in s, and reports whether it is valid. An empty string removes the policy.
func parseRedrivePolicy(text string, s *pb.SQSSettings) bool {
	if text == "" {
		s.MaxReceives = new(uint32(0))
		s.DeadLetterQueue = new("")
		return true
	}

	var policy struct {
		Target string         `json:"deadLetterTargetArn"`
		Count  jsontext.Value `json:"maxReceiveCount"` // a number or a string
	}
	if jsonv2.Unmarshal([]byte(text), &policy, jsonv2.RejectUnknownMembers(true)) != nil {
		return false
	}

	const nameIndex = 5 // arn:PARTITION:sqs:REGION:ACCOUNT:NAME
	parts := strings.SplitN(policy.Target, ":", nameIndex+1)
	isARN := len(parts) > nameIndex && parts[0] == "arn" && parts[2] == "sqs" && parts[nameIndex] != ""
	count, err := strconv.ParseUint(strings.Trim(string(policy.Count), `"`), 10, 32)
	s.MaxReceives = new(uint32(count))
	s.DeadLetterQueue = &parts[len(parts)-1]
	return err == nil && count > 0 && (isARN || policy.Target == "")
}

// attributesOf returns the attributes for the non-nil fields of s. An attribute that does not apply has an empty value.
func (c *call) attributesOf(queue string, s *pb.SQSSettings) map[string]string {
	all := make(map[string]string)
	for name, value := range numericSettings(s) {
		if *value != nil {
			all[name] = fmt.Sprint(**value)
		}
	}

	if s.MaxReceives != nil {
		all["RedrivePolicy"] = c.redrivePolicyOf(s)
	}
	if s.DeduplicateByContent != nil {
		all["ContentBasedDeduplication"] = ifFIFO(queue, fmt.Sprint(*s.DeduplicateByContent))
	}

	if s.DeduplicateInGroup != nil {
		all["DeduplicationScope"] = ifFIFO(queue, "queue")
		if *s.DeduplicateInGroup {
			all["DeduplicationScope"] = "messageGroup"
		}
	}
	return all
}

func ifFIFO(queue, value string) string {
	if !queues.IsFIFO(queue) {
		return ""
	}
	return value
}

func (c *call) redrivePolicyOf(s *pb.SQSSettings) string {
	if s.GetMaxReceives() == 0 {
		return ""
	}

	policy := map[string]any{"maxReceiveCount": s.GetMaxReceives()}
	if target := s.GetDeadLetterQueue(); target != "" {
		policy["deadLetterTargetArn"] = c.arnOf(target)
	}

	text, _ := json.Marshal(policy) // cannot fail for a number and a string
	return string(text)
}

// allAttributes returns the settings of a queue along with its read-only attributes.
func (c *call) allAttributes(info *pb.Queue, s *state.SQSSettings) map[string]string {
	all := c.attributesOf(info.Queue, queues.SQSSettingsOf(s))
	n := info.Depth
	all["QueueArn"] = c.arnOf(info.Queue)
	all["FifoQueue"] = ifFIFO(info.Queue, "true")
	all["CreatedTimestamp"] = fmt.Sprint(s.CreatedAt / 1000)
	all["LastModifiedTimestamp"] = fmt.Sprint(s.ChangedAt / 1000)
	all["ApproximateNumberOfMessages"] = fmt.Sprint(n.Ready + n.Waiting)
	all["ApproximateNumberOfMessagesNotVisible"] = fmt.Sprint(n.Running + n.Retrying)
	all["ApproximateNumberOfMessagesDelayed"] = fmt.Sprint(n.Scheduled)
	return all
}
