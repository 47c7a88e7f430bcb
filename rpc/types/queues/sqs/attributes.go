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
		"KmsDataKeyReusePeriodSeconds":  &s.KeyReusePeriod,
	}
}

// fifoAttributes are the attributes that only FIFO queues have.
var fifoAttributes = []string{"FifoQueue", "ContentBasedDeduplication", "DeduplicationScope", "FifoThroughputLimit"}

const (
	// allowAllRedrives is the only RedriveAllowPolicy that is true of Holdfast's queues.
	allowAllRedrives = `{"redrivePermission":"allowAll"}`
	// defaultKeyReusePeriod is the value of KmsDataKeyReusePeriodSeconds that SQS treats as unset.
	defaultKeyReusePeriod = "300"
)

// parseAttributes converts the attributes that a client sets. Their ranges are validated later, by the queue API.
func parseAttributes(queue string, given map[string]string) (*pb.SQSSettings, error) {
	s := &pb.SQSSettings{}
	for _, name := range slices.Sorted(maps.Keys(given)) {
		if slices.Contains(fifoAttributes, name) && !queues.IsFIFO(queue) {
			return nil, fail(invalidAttributeName, "the attribute %s is only for FIFO queues", name)
		}
		if err := parseAttribute(name, given[name], s); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// parseAttribute stores one attribute in s. It rejects values that would promise protection that Holdfast does not give.
func parseAttribute(name, value string, s *pb.SQSSettings) error {
	isTrue, boolErr := strconv.ParseBool(value)
	var valid bool
	switch name {
	case "RedrivePolicy":
		valid = parseRedrivePolicy(value, s)
	case "FifoQueue": // the name decides the kind of a queue
		valid = isTrue
	case "ContentBasedDeduplication":
		s.DeduplicateByContent = &isTrue
		valid = boolErr == nil
	case "DeduplicationScope":
		s.DeduplicateInGroup = new(value == "messageGroup")
		valid = value == "messageGroup" || value == "queue"
	case "FifoThroughputLimit":
		s.ThroughputPerGroup = new(value == "perMessageGroupId")
		valid = value == "perMessageGroupId" || value == "perQueue"
	case "SqsManagedSseEnabled":
		s.Encrypted = &isTrue
		valid = boolErr == nil
	case "RedriveAllowPolicy":
		s.AllowAllRedrives = new(value != "")
		return requireValue(value == "" || isAllowAll(value), name, "grants decide who may use a queue for dead letters")
	case "Policy":
		return requireValue(value == "", name, "control access with the grants of API keys")
	case "KmsMasterKeyId":
		return requireValue(value == "", name, "encrypt the nodes' data with --encryption-keys")
	default:
		field := numericSettings(s)[name]
		if field == nil {
			return fail(invalidAttributeName, "queues have no attribute %.100s that can be set", name)
		}

		n, err := strconv.ParseUint(value, 10, 32)
		*field = new(uint32(n))
		valid = err == nil
	}

	if !valid {
		return fail(invalidAttribute, "%.200q is not a value of the attribute %s for this queue", value, name)
	}
	return nil
}

// requireValue returns an error with the given advice unless the value of an attribute is true of Holdfast.
func requireValue(isTrueOfHoldfast bool, name, advice string) error {
	if isTrueOfHoldfast {
		return nil
	}
	return fail(invalidAttribute, "Holdfast would not enforce this %s: %s", name, advice)
}

// isAllowAll reports whether a RedriveAllowPolicy lets every queue use this one as its dead-letter queue.
func isAllowAll(text string) bool {
	var policy struct {
		Permission string   `json:"redrivePermission"`
		Sources    []string `json:"sourceQueueArns"`
	}
	err := jsonv2.Unmarshal([]byte(text), &policy, jsonv2.RejectUnknownMembers(true))
	return err == nil && policy.Permission == "allowAll" && len(policy.Sources) == 0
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

	if all["KmsDataKeyReusePeriodSeconds"] == defaultKeyReusePeriod {
		all["KmsDataKeyReusePeriodSeconds"] = ""
	}

	if s.MaxReceives != nil {
		all["RedrivePolicy"] = c.redrivePolicyOf(s)
	}
	if s.AllowAllRedrives != nil {
		all["RedriveAllowPolicy"] = choose(*s.AllowAllRedrives, allowAllRedrives, "")
	}
	if s.Encrypted != nil {
		all["SqsManagedSseEnabled"] = fmt.Sprint(*s.Encrypted)
	}

	if s.DeduplicateByContent != nil {
		all["ContentBasedDeduplication"] = ifFIFO(queue, fmt.Sprint(*s.DeduplicateByContent))
	}
	if s.DeduplicateInGroup != nil {
		all["DeduplicationScope"] = ifFIFO(queue, choose(*s.DeduplicateInGroup, "messageGroup", "queue"))
	}
	if s.ThroughputPerGroup != nil {
		all["FifoThroughputLimit"] = ifFIFO(queue, choose(*s.ThroughputPerGroup, "perMessageGroupId", "perQueue"))
	}
	return all
}

// currentAttributes returns every attribute that a client can set, with the value that it has for a queue.
func (c *call) currentAttributes(queue string, stored *state.SQSSettings) map[string]string {
	s := queues.SQSSettingsOf(stored)
	s.ThroughputPerGroup = new(s.GetThroughputPerGroup())
	s.Encrypted = new(s.GetEncrypted() && c.engine.EncryptsAtRest()) // a restore can bring the queue to a cluster without encryption

	all := map[string]string{"Policy": "", "RedriveAllowPolicy": "", "KmsMasterKeyId": "", "KmsDataKeyReusePeriodSeconds": ""}
	maps.Copy(all, c.attributesOf(queue, s))
	return all
}

func choose(condition bool, ifTrue, ifFalse string) string {
	if condition {
		return ifTrue
	}
	return ifFalse
}

func ifFIFO(queue, value string) string { return choose(queues.IsFIFO(queue), value, "") }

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
	all := c.currentAttributes(info.Queue, s)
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
