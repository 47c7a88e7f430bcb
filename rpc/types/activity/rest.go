package activity

import (
	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
)

// restJSON implements serve.JSON.
type restJSON struct{}

// Decoder implements serve.JSON. It distinguishes an empty drop_properties list from an absent one, which protobuf cannot do.
func (restJSON) Decoder(request proto.Message) func([]byte) error {
	req, isProject := request.(*pb.ActivityProject)
	if !isProject {
		return nil
	}

	return func(body []byte) error {
		if err := protojson.Unmarshal(body, req); err != nil {
			return jsonerror.Explain(err, body, req)
		}

		isGiven := gjson.GetBytes(body, "drop_properties").Exists() || gjson.GetBytes(body, "dropProperties").Exists()
		req.DropNoProperties = req.DropNoProperties || (isGiven && len(req.DropProperties) == 0)
		return nil
	}
}

// Rewrite implements serve.JSON.
func (restJSON) Rewrite(response proto.Message, encoded []byte) ([]byte, error) {
	return protocol.RewriteJSON(response, encoded)
}
