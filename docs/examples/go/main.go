// Manages objects of k8s.io/api over gRPC. See docs/reference/grpc.md for how to run it.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/anypb"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/intstr"

	trireme "trireme.dev/proto/trireme/v2"
)

// config is the JSON output of `kubectl config view`. Byte slices are Base64-encoded.
type config struct {
	Clusters []struct {
		Cluster struct {
			Server    string
			Authority []byte `json:"certificate-authority-data"`
		}
	}
	Users []struct {
		User struct {
			Certificate []byte `json:"client-certificate-data"`
			Key         []byte `json:"client-key-data"`
		}
	}
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func connect(path string) *grpc.ClientConn {
	text, err := os.ReadFile(path)
	must(err)
	var kubeconfig config
	must(json.Unmarshal(text, &kubeconfig))
	cluster, user := kubeconfig.Clusters[0].Cluster, kubeconfig.Users[0].User
	clientCert, err := tls.X509KeyPair(user.Certificate, user.Key)
	must(err)
	rootCAs := x509.NewCertPool()
	rootCAs.AppendCertsFromPEM(cluster.Authority)
	creds := credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{clientCert}, RootCAs: rootCAs})
	connection, err := grpc.NewClient(strings.TrimPrefix(cluster.Server, "https://"), grpc.WithTransportCredentials(creds))
	must(err)
	return connection
}

// create returns the operation that creates an object of the named protobuf message.
func create(message string, object interface{ Marshal() ([]byte, error) }) *trireme.Operation {
	value, err := object.Marshal()
	must(err)
	typed := &trireme.Object_Typed{Typed: &anypb.Any{TypeUrl: "type.googleapis.com/" + message, Value: value}}
	request := &trireme.WriteRequest{Object: &trireme.Object{Content: typed}}
	return &trireme.Operation{Request: &trireme.Operation_Create{Create: request}}
}

func main() {
	connection := connect(os.Args[1])
	defer connection.Close()
	objects, ctx := trireme.NewObjectsClient(connection), context.Background()

	meta := metav1.ObjectMeta{Namespace: "default", Name: "shop"}
	ports := []corev1.ServicePort{{Port: 80, TargetPort: intstr.FromString("http")}}
	release := &trireme.TransactRequest{Operations: []*trireme.Operation{
		create("k8s.io.api.core.v1.ConfigMap", &corev1.ConfigMap{ObjectMeta: meta}),
		create("k8s.io.api.core.v1.Service", &corev1.Service{ObjectMeta: meta, Spec: corev1.ServiceSpec{Ports: ports}}),
	}}
	reply, err := objects.Transact(ctx, release)
	must(err)
	var service corev1.Service
	must(service.Unmarshal(reply.Results[1].Object.GetTyped().Value))
	fmt.Println("created:", service.Name, service.Spec.Type, service.Spec.Ports[0].TargetPort.String())

	_, err = objects.Transact(ctx, release)
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			fmt.Println("rejected:", info.Reason, "in operation", info.Metadata["operation"])
		}
	}
}
