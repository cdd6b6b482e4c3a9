module followers

go 1.27
