package api

import (
	"google.golang.org/grpc"
)

// Default addresses of a gateway, for the admin API and NBD. Commands look for a gateway there.
const (
	DefaultAPI = "127.0.0.1:7400"
	DefaultNBD = "127.0.0.1:10809"
)

// maxAnswerBytes bounds an answer of the admin API. 100,000 volumes take about 10 MB.
const maxAnswerBytes = 256 << 20

// LongAnswers raises a connection's limit on the size of answers, so that it can receive long lists of
// volumes. By default, gRPC refuses answers beyond 4 MiB.
func LongAnswers() grpc.DialOption {
	return grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxAnswerBytes))
}
