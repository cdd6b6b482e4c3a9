require "logger"
require "rails"
require "active_record/railtie"
require "action_controller/railtie"

class Blog < Rails::Application
  config.root = __dir__
  config.eager_load = false
  config.secret_key_base = "test"
  config.logger = Logger.new($stdout, level: :warn)
  routes.append { resources :posts, only: %i[index create] }
end
Blog.initialize!

class Post < ActiveRecord::Base
  has_many :comments
  validates :title, uniqueness: true
end

class Comment < ActiveRecord::Base
  belongs_to :post, counter_cache: true
end

class PostsController < ActionController::API
  def index = render(plain: Post.sum(:comments_count).to_s)

  def create
    Post.transaction { Post.create!(title: params[:title]).comments.create!(body: "first") }
    head :created
  end
end
