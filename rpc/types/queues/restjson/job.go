package restjson

import (
	"bytes"
	"encoding/json"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

// unmarshalJob decodes a job request and rejects filter fields that are present but empty. Once decoded, such a field would look like
// an absent filter, and the job would change all tasks.
func unmarshalJob(text []byte, job *pb.JobRequest) error {
	if err := Unmarshal(text, job); err != nil || len(bytes.TrimSpace(text)) == 0 {
		return err
	}

	var fields map[string]json.RawMessage
	if err := json.Unmarshal(text, &fields); err != nil {
		return err
	}

	m := job.ProtoReflect()
	for _, name := range []string{"task_ids", "state", "type", "group", "error_contains", "created_after", "created_before", "due_before"} {
		if f := m.Descriptor().Fields().ByTextName(name); !m.Has(f) && (fields[name] != nil || fields[f.JSONName()] != nil) {
			return fmt.Errorf("%s is empty: give it a value, or leave it out", name)
		}
	}
	return nil
}
