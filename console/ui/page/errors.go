package page

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// IgnoreNotFound returns err, or nil if err only means that the requested name does not exist or is not a valid name.
func IgnoreNotFound(err error) error {
	if code := status.Code(err); code == codes.NotFound || code == codes.InvalidArgument {
		return nil
	}
	return err
}
