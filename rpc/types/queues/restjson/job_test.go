package restjson

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

func TestEmptySelectionDoesNotMeanAllTasks(t *testing.T) {
	for body, valid := range map[string]bool{
		``: true, `{}`: true, `{"task_ids":["1"]}`: true,
		`{"task_ids":[]}`: false, `{"taskIds":[]}`: false, `{"task_ids":null}`: false, `{"type":""}`: false, `{"ids":["1"]}`: false,
	} {
		if err := (Codec{}).Decoder(&pb.JobRequest{})([]byte(body)); (err == nil) != valid {
			t.Errorf("%s: got the error %v, want valid = %v", body, err, valid)
		}
	}
}
