package store

import (
	"encoding/json"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

// stopRollout returns a copy of a flag whose rollout stays at the percentage that it has at now. The flag must have a rollout.
func stopRollout(flag *eval.Item, now time.Time) (*eval.Item, error) {
	var definition, rollout map[string]json.RawMessage
	if err := json.Unmarshal([]byte(flag.JSON), &definition); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(definition["rollout"], &rollout); err != nil {
		return nil, err
	}

	// The only step must have passed on every clock, because the percentage is 0 before it.
	at, _ := flag.RolloutStart()
	if at.After(now) {
		at = now
	}
	step := map[string]any{"at": at.UTC().Format(time.RFC3339), "percent": flag.RolloutPercent(now)}

	var err error
	if rollout["steps"], err = json.Marshal([]any{step}); err != nil {
		return nil, err
	}
	if definition["rollout"], err = json.Marshal(rollout); err != nil {
		return nil, err
	}

	text, err := json.Marshal(definition)
	if err != nil {
		return nil, err
	}
	return eval.Parse(flag.Name, text)
}
