package client

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
)

// TLSFiles contains the paths of PEM files. The client reads them again every second, so they can be replaced while it runs. While they
// are missing or invalid, it keeps their last valid contents.
type TLSFiles struct {
	// CA is the file with the certificate authorities that are trusted to issue node certificates. If it is empty, the roots of
	// Config.TLS or of the system are used.
	CA string
	// Cert and Key are an optional client certificate and its private key.
	Cert, Key string
}

// TokenFile returns a function for Config.Token that reads an API key or a JWT from a file on every call. While the file is
// missing or empty, the function returns the previous token.
func TokenFile(path string) func(context.Context) (string, error) {
	var last atomic.Pointer[string]
	return func(context.Context) (string, error) {
		text, err := os.ReadFile(path)
		if token := strings.TrimSpace(string(text)); err == nil && token != "" {
			last.Store(&token)
			return token, nil
		}

		if token := last.Load(); token != nil {
			return *token, nil
		}
		if err == nil {
			err = fmt.Errorf("%s is empty", path)
		}
		return "", err
	}
}
