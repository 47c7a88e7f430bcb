package activity

import (
	"bytes"

	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
)

// restForm implements serve.JSON.
type restForm struct{}

// Decoder tells an empty drop_properties from an absent one, which protobuf cannot.
func (restForm) Decoder(request proto.Message) func([]byte) error {
	q, isProject := request.(*pb.ActivityProject)
	if !isProject {
		return nil
	}

	return func(body []byte) error {
		if len(bytes.TrimSpace(body)) == 0 {
			return nil
		}
		if err := protojson.Unmarshal(body, q); err != nil {
			return jsonerror.Explain(err, body, q)
		}

		isGiven := gjson.GetBytes(body, "drop_properties").Exists() || gjson.GetBytes(body, "dropProperties").Exists()
		q.DropNoProperties = q.DropNoProperties || (isGiven && len(q.DropProperties) == 0)
		return nil
	}
}

// Rewrite implements serve.JSON.
func (restForm) Rewrite(response proto.Message, usual []byte) ([]byte, error) {
	return protocol.RewriteJSON(response, usual)
}
