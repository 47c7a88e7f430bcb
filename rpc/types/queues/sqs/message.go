package sqs

import (
	"crypto/md5" //nolint:gosec // the protocol uses it to detect damage
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

// Task attributes that hold the system attributes of a message. Clients cannot use names with this prefix.
const (
	systemPrefix   = "AWS."
	senderName     = systemPrefix + "SenderId"
	dedupName      = systemPrefix + "MessageDeduplicationId"
	traceName      = systemPrefix + "TraceHeader"
	traceAttribute = "AWSTraceHeader"
)

// encodingName names the message attribute that marks a body as base64-encoded, because the task's payload is not UTF-8.
const encodingName = "holdfast.encoding"

const maxAttributes = 10

// attribute is a message attribute.
type attribute struct {
	DataType    string
	StringValue string `json:",omitempty"`
	BinaryValue []byte `json:",omitempty"`
	// SQS declares these two, but does not implement them.
	StringListValues []string `json:",omitempty"`
	BinaryListValues [][]byte `json:",omitempty"`
}

func (a *attribute) isBinary() bool { return strings.HasPrefix(a.DataType, "Binary") }

// check enforces the SQS rules for an attribute that the task API does not enforce itself.
func (a *attribute) check(name string) error {
	switch {
	case len(a.StringListValues)+len(a.BinaryListValues) > 0:
		return fail(unsupportedOperation, "the message attribute %.100s has a list, which SQS does not support", name)
	case a.DataType == "":
		return fail(invalidParameter, "the message attribute %.100s needs a DataType", name)
	case (a.isBinary() && a.StringValue != "") || (!a.isBinary() && len(a.BinaryValue) > 0):
		return fail(invalidParameter, "the message attribute %.100s has a value that does not suit its DataType", name)
	case hasControlCharacter(a.StringValue):
		return fail(invalidParameter, "the message attribute %.100s has a control character: send it as Binary", name)
	}
	return nil
}

// hasControlCharacter reports whether text contains a character that SQS rejects because XML cannot carry it.
func hasControlCharacter(text string) bool {
	return strings.ContainsFunc(text, func(r rune) bool {
		return (r < ' ' && r != '\t' && r != '\n' && r != '\r') || r == 0xFFFE || r == 0xFFFF
	})
}

func (a *attribute) stored() *pb.Attribute {
	if a.isBinary() {
		return &pb.Attribute{Type: a.DataType, Value: base64.StdEncoding.EncodeToString(a.BinaryValue)}
	}
	return &pb.Attribute{Type: a.DataType, Value: a.StringValue}
}

func attributeOf(stored *pb.Attribute) attribute {
	a := attribute{DataType: stored.Type, StringValue: stored.Value}
	if a.isBinary() {
		a.StringValue = ""
		a.BinaryValue, _ = base64.StdEncoding.DecodeString(stored.Value) // checked when it was stored
	}
	return a
}

func digestOf(b []byte) string {
	sum := md5.Sum(b) //nolint:gosec // see the import
	return hex.EncodeToString(sum[:])
}

// digestOfAttributes returns the MD5 digest that SDKs use to verify message attributes, or "" if there are none. Its input is defined
// in the Amazon SQS Developer Guide, under "Calculating the MD5 message digest for message attributes".
func digestOfAttributes(attributes map[string]attribute) string {
	const textValue, binaryValue = 1, 2
	if len(attributes) == 0 {
		return ""
	}

	var b []byte
	add := func(field string) { b = append(binary.BigEndian.AppendUint32(b, uint32(len(field))), field...) }
	for _, name := range slices.Sorted(maps.Keys(attributes)) {
		a := attributes[name]
		add(name)
		add(a.DataType)

		if a.isBinary() {
			b = append(b, binaryValue)
			add(string(a.BinaryValue))
		} else {
			b = append(b, textValue)
			add(a.StringValue)
		}
	}

	return digestOf(b)
}

// sequenceNumberOf pads a task id, so that sequence numbers also sort correctly as strings. Ids increase within a queue.
func sequenceNumberOf(taskID string) string {
	id, _ := pb.ParseID(taskID)
	return fmt.Sprintf("%020d", uint64(id))
}
