// Package sizes has the size limits, in bytes, of the path from a client to the Raft log. They all derive from MaxPayload, so that
// the largest task fits through the SDK, the nodes and the outbox. Raising MaxPayload needs a new feature level, because an older
// leader could not forward a larger task.
package sizes

const (
	// MaxPayload limits a task's payload together with its attributes, and a task's result. It is the message size that SQS clients
	// take for granted.
	MaxPayload = 256 << 10
	// MaxTasks limits the encoded size of tasks that are enqueued atomically: a workflow, or follow-ups with their result. It
	// covers any single task. Binary attributes are stored in base64, which adds a third, and the rest is for the other fields.
	MaxTasks = MaxPayload * 3 / 2
	// MaxRequest limits one request in a frame.
	MaxRequest = MaxTasks + headroom
	// MaxFrame limits a frame with one operation. A command is larger than its request, and grows again in the outbox.
	MaxFrame = MaxRequest + 3*headroom

	// headroom is an allowance for the fields that one layer adds.
	headroom = 16 << 10
)
