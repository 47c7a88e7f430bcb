package sqs

import (
	"errors"
	"fmt"
	"net/http"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// code is a kind of error in SQS.
type code struct {
	// name is the error's __type in the JSON protocol. legacy is the code of the older query protocol, which SDKs still show.
	name, legacy string
	status       int
}

const legacyPrefix = "AWS.SimpleQueueService."

// The SQS error codes that Holdfast returns.
var (
	queueDoesNotExist    = code{"QueueDoesNotExist", legacyPrefix + "NonExistentQueue", http.StatusBadRequest}
	queueNameExists      = code{"QueueNameExists", "QueueAlreadyExists", http.StatusBadRequest}
	queueDeletedRecently = code{"QueueDeletedRecently", legacyPrefix + "QueueDeletedRecently", http.StatusBadRequest}
	unsupportedOperation = code{"UnsupportedOperation", legacyPrefix + "UnsupportedOperation", http.StatusBadRequest}
	invalidParameter     = code{"InvalidParameterValueException", "InvalidParameterValue", http.StatusBadRequest}
	missingParameter     = code{"MissingRequiredParameterException", "MissingParameter", http.StatusBadRequest}
	invalidAttributeName = code{"InvalidAttributeName", "InvalidAttributeName", http.StatusBadRequest}
	invalidAttribute     = code{"InvalidAttributeValue", "InvalidAttributeValue", http.StatusBadRequest}
	invalidContents      = code{"InvalidMessageContents", "InvalidMessageContents", http.StatusBadRequest}
	invalidHandle        = code{"ReceiptHandleIsInvalid", "ReceiptHandleIsInvalid", http.StatusNotFound}
	notInFlight          = code{"MessageNotInflight", legacyPrefix + "MessageNotInflight", http.StatusBadRequest}
	resourceNotFound     = code{"ResourceNotFoundException", "ResourceNotFoundException", http.StatusNotFound}
	emptyBatch           = code{"EmptyBatchRequest", legacyPrefix + "EmptyBatchRequest", http.StatusBadRequest}
	tooManyEntries       = code{"TooManyEntriesInBatchRequest", legacyPrefix + "TooManyEntriesInBatchRequest", http.StatusBadRequest}
	invalidEntryID       = code{"InvalidBatchEntryId", legacyPrefix + "InvalidBatchEntryId", http.StatusBadRequest}
	entryIDsNotDistinct  = code{"BatchEntryIdsNotDistinct", legacyPrefix + "BatchEntryIdsNotDistinct", http.StatusBadRequest}
	batchTooLong         = code{"BatchRequestTooLong", legacyPrefix + "BatchRequestTooLong", http.StatusBadRequest}
	overLimit            = code{"OverLimit", "OverLimit", http.StatusForbidden}
	throttled            = code{"RequestThrottled", "RequestThrottled", http.StatusForbidden}
	accessDenied         = code{"AccessDeniedException", "AccessDenied", http.StatusForbidden}
	missingToken         = code{"MissingAuthenticationTokenException", "MissingAuthenticationToken", http.StatusForbidden}
	invalidToken         = code{"UnrecognizedClientException", "InvalidClientTokenId", http.StatusForbidden}
	incompleteSignature  = code{"IncompleteSignatureException", "IncompleteSignature", http.StatusBadRequest}
	wrongSignature       = code{"InvalidSignatureException", "SignatureDoesNotMatch", http.StatusForbidden}
	unavailable          = code{"ServiceUnavailable", "ServiceUnavailable", http.StatusServiceUnavailable}
	internalFailure      = code{"InternalFailure", "InternalFailure", http.StatusInternalServerError}
)

func (c code) isSenderFault() bool { return c.status < http.StatusInternalServerError }

// failure is an error with an SQS error code. The wrapped error carries a serve.Kind, which the node uses for its metrics and limits.
type failure struct {
	code
	error
}

func (f *failure) Unwrap() error { return f.error }

func fail(c code, format string, args ...any) error {
	kind := serve.Invalid
	if c == wrongSignature {
		kind = serve.Unauthenticated
	}
	return &failure{c, serve.Errorf(kind, format, args...)}
}

func noQueue(name string) error { return fail(queueDoesNotExist, "the queue %q does not exist", name) }

// codeOf returns the code for an error of this package or of the node.
func codeOf(err error) code {
	if f, ok := errors.AsType[*failure](err); ok {
		return f.code
	}
	if _, tooLarge := errors.AsType[*http.MaxBytesError](err); tooLarge {
		return invalidParameter
	}
	return codeOfReason(serve.KindOf(err).Reason)
}

// codeOfReason maps an error reason to an SQS code, chosen so that SDKs retry transient errors.
func codeOfReason(reason string) code {
	switch reason {
	case serve.Invalid.Reason, serve.Conflict.Reason, serve.NotFound.Reason:
		return invalidParameter
	case serve.Unauthenticated.Reason:
		return invalidToken
	case serve.PermissionDenied.Reason, serve.ApprovalRequired.Reason:
		return accessDenied
	case serve.Exhausted.Reason:
		return overLimit
	case serve.Overloaded.Reason, serve.FrameFull.Reason:
		return throttled
	case serve.Unavailable.Reason, serve.Expired.Reason, serve.DiskFull.Reason:
		return unavailable
	}

	return internalFailure
}

func reject(w http.ResponseWriter, err error) {
	if errors.Is(err, serve.ErrNoCredential) {
		err = fail(missingToken, "the request must be signed with an access key: get one with holdfast key access-key")
	}

	c := codeOf(err)
	fault := "Sender"
	if !c.isSenderFault() {
		fault = "Receiver"
	}

	w.Header().Set("X-Amzn-Query-Error", fmt.Sprintf("%s;%s", c.legacy, fault))
	write(w, c.status, map[string]string{"__type": "com.amazonaws.sqs#" + c.name, "message": err.Error()})
}
