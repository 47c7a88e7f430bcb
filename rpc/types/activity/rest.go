package activity

import (
	"google.golang.org/protobuf/proto"

	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
)

// restJSON implements serve.JSON.
type restJSON struct{}

// Decoder implements serve.JSON.
func (restJSON) Decoder(proto.Message) func([]byte) error { return nil }

// Rewrite implements serve.JSON.
func (restJSON) Rewrite(response proto.Message, encoded []byte) ([]byte, error) {
	return protocol.RewriteJSON(response, encoded)
}
