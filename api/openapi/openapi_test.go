package openapi

import (
	"encoding/json"
	"testing"
)

func TestTimesMayBeNull(t *testing.T) {
	var doc struct {
		Definitions map[string]struct {
			Properties map[string]struct {
				Format   string
				Nullable bool `json:"x-nullable"`
			}
		}
	}
	if err := json.Unmarshal([]byte(Description), &doc); err != nil {
		t.Fatal(err)
	}

	for message, definition := range doc.Definitions {
		for name, property := range definition.Properties {
			if property.Format == "date-time" && !property.Nullable {
				t.Errorf("%s.%s is not nullable, but REST returns null for a time that is not set", message, name)
			}
		}
	}
}
