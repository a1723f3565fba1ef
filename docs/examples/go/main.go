// Manages a ConfigMap over gRPC. See docs/reference/grpc.md for how to run it.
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

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"trireme/v1"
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

const colours = `{"apiVersion": "v1", "kind": "ConfigMap",
	"metadata": {"name": "colours", "namespace": "default"}, "data": {"sky": "blue"}}`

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
	connection, err := grpc.Dial(strings.TrimPrefix(cluster.Server, "https://"), grpc.WithTransportCredentials(creds))
	must(err)
	return connection
}

// Returns one field of a JSON document, encoded as JSON.
func field(document []byte, path ...string) string {
	for _, name := range path {
		var fields map[string]json.RawMessage
		must(json.Unmarshal(document, &fields))
		document = fields[name]
	}
	return string(document)
}

func main() {
	connection := connect(os.Args[1])
	defer connection.Close()
	resources := v1.NewResourcesClient(connection)
	ctx := context.Background()
	configMaps := &v1.Resource{Version: "v1", Resource: "configmaps"}
	object := &v1.Object{Json: []byte(colours)}

	apply := &v1.ApplyRequest{Resource: configMaps, Namespace: "default", Name: "colours", Object: object, FieldManager: "example"}
	for _, step := range []string{"tried", "applied"} {
		apply.DryRun = step == "tried"
		response, err := resources.Apply(ctx, apply)
		must(err)
		fmt.Printf("%s: %s\n", step, field(response.Json, "data"))
	}

	var trailer metadata.MD
	create := &v1.CreateRequest{Resource: configMaps, Namespace: "default", Object: object}
	if _, err := resources.Create(ctx, create, grpc.Trailer(&trailer)); err == nil {
		log.Fatal("it was made twice")
	}
	// Errors carry a Kubernetes Status object.
	var status struct{ Reason, Message string }
	must(json.Unmarshal([]byte(trailer.Get("trireme-status-bin")[0]), &status))
	fmt.Printf("refused: %s: %s\n", status.Reason, status.Message)

	selector := "metadata.name=colours"
	watch, err := resources.Watch(ctx, &v1.WatchRequest{Resource: configMaps, Namespace: "default", FieldSelector: selector})
	must(err)
	event, err := watch.Recv()
	must(err)
	fmt.Printf("watched: %s %s\n", event.Type, field(event.Object.Json, "metadata", "name"))

	response, err := resources.Table(ctx, &v1.TableRequest{Resource: configMaps, Namespace: "default", FieldSelector: selector})
	must(err)
	var table struct{ Rows []struct{ Cells []any } }
	must(json.Unmarshal(response.Json, &table))
	fmt.Printf("shown: %q\n", table.Rows[0].Cells[0])

	reply, err := resources.Delete(ctx, &v1.DeleteRequest{Resource: configMaps, Namespace: "default", Name: "colours"})
	must(err)
	fmt.Printf("deleted: %t\n", reply.Deleted)
}
