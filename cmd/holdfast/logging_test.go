package main

import (
	"bytes"
	"testing"
)

func TestLogLinesHaveUniqueKeys(t *testing.T) {
	for _, format := range []string{"json", "text"} {
		var out bytes.Buffer
		logger, err := (&serverConfig{logLevel: "info", logFormat: format}).logger(&out)
		if err != nil {
			t.Fatal(err)
		}

		logger.With("node", "n1", "node", "n2").With("group", 1).WithGroup("raft").With("node", "n3").Info("moved", "node", "n4", "group", 2)
		logger.With("node", "n1").Info("moved", "node", "n2", "msg", "x", "level", 1, "time", 2, "node", "n3")
		if format == "json" {
			for line := range bytes.Lines(out.Bytes()) {
				if err := checkJSONObject(string(line)); err != nil {
					t.Errorf("%v: %s", err, line)
				}
			}
		}

		if !bytes.Contains(out.Bytes(), []byte("node_2")) {
			t.Errorf("no key was renamed to node_2: %s", out.Bytes())
		}
	}
}
