package main

import "testing"

func TestConsoleSettings(t *testing.T) {
	for file, want := range map[string]string{"": "/console/", "console: off": "", "console_path: /ops/holdfast": "/ops/holdfast/"} {
		c, err := loadConfig(t, nil, nil, file)
		if err != nil || c.check() != nil {
			t.Fatalf("%q: %v, %v", file, err, c.check())
		}
		if got := c.processConfig(nil).Console.Path; got != want {
			t.Errorf("%q: got the path %q, want %q", file, got, want)
		}
	}

	for _, flag := range []string{"--console=no", "--console-path=/", "--console-path=ops", "--console-path=/a/../b"} {
		if c, err := loadConfig(t, []string{flag}, nil, ""); err == nil && c.check() == nil {
			t.Errorf("%s was accepted", flag)
		}
	}
}
