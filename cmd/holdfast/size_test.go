package main

import "testing"

func TestByteSizeFlag(t *testing.T) {
	for text, want := range map[string]int{"0": 0, "1500": 1500, "7KiB": 7 << 10, "32MiB": 32 << 20, "2 GiB": 2 << 30} {
		var s byteSize
		if err := s.Set(text); err != nil || int(s) != want {
			t.Errorf("%s: %d, %v; want %d", text, s, err, want)
		}

		var again byteSize
		if err := again.Set(s.String()); err != nil || again != s {
			t.Errorf("%s: String returns %s, which parses as %d, %v", text, s.String(), again, err)
		}
	}

	for _, text := range []string{"", "MiB", "-1", "32MB", "1.5GiB", "9999999999GiB"} {
		s := byteSize(7)
		if err := s.Set(text); err == nil || s != 7 {
			t.Errorf("%q: got %d and no error, want an error", text, s)
		}
	}
}

func TestSnapshotRateIsSetFromYAML(t *testing.T) {
	for file, want := range map[string]int{"": 32 << 20, "snapshot_rate: 5MiB": 5 << 20, "snapshot_rate: 0": 0} {
		c, err := loadConfig(t, nil, nil, file)
		if err != nil || c.check() != nil || c.processConfig(nil).Node.SnapshotRate != want {
			t.Errorf("%q: %d, %v, %v; want %d", file, c.snapshotRate, err, c.check(), want)
		}
	}

	if c, err := loadConfig(t, []string{"--snapshot-rate", "32"}, nil, ""); err != nil || c.check() == nil {
		t.Errorf("--snapshot-rate 32, without a unit, was accepted, %v", err)
	}
}
