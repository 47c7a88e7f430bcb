package queues

import (
	"fmt"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// legacyMaxBytes limits tasks, results and workflows below fsm.MessagesLevel. An older leader could not deliver a larger one through
// its outbox, which would then stay blocked.
const legacyMaxBytes = 200_000

// payloadBytes returns the size of a task's payload and attributes as SQS counts it: a binary value without its base64 encoding.
func payloadBytes(t *state.NewTask) int {
	size := len(t.Payload)
	for _, a := range t.Attributes {
		value := len(a.Value)
		if strings.HasPrefix(a.Type, "Binary") {
			value = len(strings.TrimRight(a.Value, "=")) * 3 / 4
		}
		size += len(a.Name) + len(a.Type) + value
	}
	return size
}

// checkTaskSizeLevel is checkSizeLevel for a task, whose binary attributes older nodes count in base64.
func (e *Engine) checkTaskSizeLevel(t *state.NewTask) error {
	size := len(t.Payload)
	for _, a := range t.Attributes {
		size += len(a.Name) + len(a.Type) + len(a.Value)
	}
	return e.checkSizeLevel("a payload", size)
}

// checkSizeLevel returns an error that wraps fsm.ErrTooNew if size, in bytes, is more than some node of the cluster can handle.
func (e *Engine) checkSizeLevel(what string, size int) error {
	if size > legacyMaxBytes && !serve.AllHaveLevel(e.node, fsm.MessagesLevel) {
		return fmt.Errorf("%w: %s of more than %d bytes", fsm.ErrTooNew, what, legacyMaxBytes)
	}
	return nil
}
