package page

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// UnlessAbsent returns the error of a call, or nil if it means that nothing has or can have the requested name.
func UnlessAbsent(err error) error {
	if code := status.Code(err); code == codes.NotFound || code == codes.InvalidArgument {
		return nil
	}
	return err
}
