package main

import (
	"log/slog"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"
)

// envVarOf returns the environment variable of a flag.
func envVarOf(flag string) string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// otherVariables lists the environment variables, without envPrefix, that are valid although they correspond to no server flag.
var otherVariables = []string{
	"SESSION_KEYSET", "ENCRYPTION_KEYSET", "API_KEY", "API_KEY_FILE", "ADDR", "ACTOR", "ALLOW_PLAINTEXT_KEY", "TLS_CA", "NO_DISCOVERY",
}

// serviceLink matches the variables that Kubernetes sets for a service whose name begins with holdfast.
var serviceLink = regexp.MustCompile(`_(SERVICE_HOST|SERVICE_PORT|PORT)(_|$)`)

// warnMistakes warns about settings that are valid, but probably not what the operator wants. environ holds NAME=VALUE
// pairs, as returned by os.Environ.
func (c *serverConfig) warnMistakes(flags *pflag.FlagSet, environ []string, logger *slog.Logger) {
	known := make(map[string]bool)
	flags.VisitAll(func(f *pflag.Flag) { known[envVarOf(f.Name)] = true })

	for _, pair := range environ {
		name, _, _ := strings.Cut(pair, "=")
		rest, ours := strings.CutPrefix(name, envPrefix)
		if ours && !known[name] && !slices.Contains(otherVariables, rest) && !serviceLink.MatchString(name) {
			logger.Warn("unknown environment variable has no effect: compare it with the flags in --help", "variable", name)
		}
	}

	if machine := machineMemory(); c.memory != 0 && 2*int(c.memory) > machine {
		logger.Warn("the process may use twice the value of --memory, which is more than the machine or container has: lower it", "memory_bytes", int(c.memory), "machine_bytes", machine)
	}
	if dir := flags.Lookup("backup-dir"); dir != nil && dir.Changed && isWithin(dir.Value.String(), c.data) {
		logger.Warn("--backup-dir is inside --data, so the backups are lost with the data: choose another disk")
	}
}

// isWithin reports whether a path is in a directory, or is that directory.
func isWithin(path, dir string) bool {
	path, pathErr := filepath.Abs(path)
	dir, dirErr := filepath.Abs(dir)
	relative, err := filepath.Rel(dir, path)
	return pathErr == nil && dirErr == nil && err == nil && filepath.IsLocal(relative)
}
